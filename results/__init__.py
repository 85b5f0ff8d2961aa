"""Analyze finished, running and failed runs from their files alone, without importing torch or zmq.

``read`` loads a run folder into the classes of ``run_data``. ``metrics`` computes its statistics
(algorithms.md 1.6), ``compare`` compares its arms, and ``figures`` plots them. ``report`` writes the report
into the run folder, and ``export`` writes the files that DecentralizePy's plot scripts read.
"""

import logging

# Matplotlib warns when it has to keep its font cache in a temporary folder, which is harmless.
logging.getLogger("matplotlib").setLevel(logging.ERROR)
