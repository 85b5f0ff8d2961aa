"""Compute the results of a ``Run``: statistics over nodes and seeds, times to the target, and winners."""
