"""Analyze finished, running and failed runs from their files alone, without importing torch or zmq.

The data flows through four packages: ``reading``, ``analysis``, ``plots`` and ``reporting``. Each imports
only the packages before it. ``notebook`` offers the same results to Python programs.
"""

import logging

# Matplotlib warns when it has to keep its font cache in a temporary folder, which is harmless.
logging.getLogger("matplotlib").setLevel(logging.ERROR)
