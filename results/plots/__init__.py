"""Draw the figures of the report and of ``run.plot``."""
