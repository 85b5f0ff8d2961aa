"""The module that experiments name, as in ``data.name = "zoo_tasks:mlp"``.

To see whether results can be reused, every run parses all files of the packages that a task's module imports.
For the package ``tests`` that takes seconds, so this module avoids an import statement for it.
"""

from importlib import import_module

__getattr__ = import_module("tests.differential.tasks").make_task
