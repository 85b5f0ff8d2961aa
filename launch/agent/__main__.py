"""The program of an agent: ``python -P .../decentral/launch/agent``.

It takes the package that it lies in, wherever that is, and makes nothing importable that lies beside it.
"""

import gc
import sys
from pathlib import Path

gc.disable()  # what is imported lasts, and looking through it takes a tenth as long
sys.path.insert(0, str(Path(__file__).parents[3]))
import decentral  # noqa: E402, F401  its parts are found from now on

del sys.path[0]
from decentral.launch.agent.agent import main  # noqa: E402

gc.freeze()
gc.enable()
main()
