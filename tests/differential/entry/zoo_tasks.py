"""The module that experiments name, as in ``data.name = "zoo_tasks:mlp"``.

Every run parses all files of the packages that a task's module imports, to see whether results can be reused.
For the package ``tests`` that takes seconds, so this module lies outside it and has no import statement for it.
"""

from importlib import import_module

__getattr__ = import_module("tests.differential.tasks").make_task
