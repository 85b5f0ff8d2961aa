"""The entry point of the agent, the process that starts and supervises the nodes of one host.

The command is ``python -P .../decentral/launch/agent``. It imports the copy of decentral that contains this
file, wherever that copy is. Other packages in the same parent folder do not become importable.
"""

import gc
import sys
from pathlib import Path

gc.disable()  # imported objects stay alive anyway, and scanning them adds a tenth to the import time
above = Path(__file__).parents[2]  # the package, or the root folder of a checkout without symbolic links
sys.path.insert(0, str(above.parent if (above / "__init__.py").exists() else above))
import decentral  # noqa: E402, F401  # from now on, submodules are found through the package

del sys.path[0]
from decentral.launch.agent.agent import main  # noqa: E402

gc.freeze()
gc.enable()
main()
