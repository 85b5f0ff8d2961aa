"""The archives that ``decentral export`` writes."""
