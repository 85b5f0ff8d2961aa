"""Read from a function's bytecode which variables the function can still use.

The module supports the bytecode of Python 3.11 to 3.14. All results are cached per code object.
"""

from __future__ import annotations

import dis
import re
from bisect import bisect_left, bisect_right
from functools import lru_cache
from types import CodeType
from typing import Any, NamedTuple

_NEVER_CONTINUES = ("JUMP_FORWARD", "JUMP_BACKWARD", "RETURN_VALUE", "RETURN_CONST", "RAISE_VAR", "RERAISE")
_GLOBAL_ACCESSES = ("LOAD_GLOBAL", "LOAD_NAME", "STORE_GLOBAL", "DELETE_GLOBAL")
_ATTRIBUTE_ACCESSES = ("LOAD_ATTR", "LOAD_METHOD", "STORE_ATTR", "DELETE_ATTR")


class Loop(NamedTuple):
    """A loop of the form ``for t in <receiver>.rounds()``.

    Attributes:
        receiver: The variable and attributes before ``.rounds()``, such as ``("self", "node")``.
        live: The local variables that the function may read, from the loop head on, before it assigns them.
    """

    receiver: tuple[str, ...]
    live: tuple[str, ...]


class References(NamedTuple):
    """The names that a function and its nested functions use.

    Attributes:
        paths: Each global variable with the attributes that follow it, such as ``("np", "random", "rand")``.
        imports: The modules that the code imports while it runs.
        names: All names of global variables and attributes.
    """

    paths: tuple[tuple[str, ...], ...]
    imports: tuple[str, ...]
    names: frozenset[str]


class _Step(NamedTuple):
    """One instruction. Accesses to local variables have the operation READ, WRITE or HIDE."""

    offset: int
    operation: str
    argument: Any
    jumps: bool = False


class _Program:
    """The control flow graph of a code object."""

    def __init__(self, code: CodeType) -> None:
        bytecode = dis.Bytecode(code)
        self.steps = [step for instruction in bytecode for step in _split(instruction)]
        self._offsets = [step.offset for step in self.steps]
        self._handlers = bytecode.exception_entries  # type: ignore[attr-defined]
        self._successors = [self._find_successors(index) for index in range(len(self.steps))]

    def locate(self, offset: int) -> int:
        """Return the index of the step that a frame executes if its ``f_lasti`` is ``offset``."""
        return bisect_right(self._offsets, offset) - 1

    def reach(self, start: int, variable: str | None = None) -> set[int]:
        """Return the steps that can run after the step ``start``, until ``variable`` is assigned."""
        reached: set[int] = set()
        pending = list(self._successors[start])
        while pending:
            index = pending.pop()
            if index in reached:
                continue
            reached.add(index)
            step = self.steps[index]
            if step.operation == "HIDE" and step.argument == variable:
                pending += [self._skip_comprehension(index), *self._find_handlers(step)]
            elif step.operation != "WRITE" or step.argument != variable:
                pending += self._successors[index]
        return reached

    def _find_handlers(self, step: _Step) -> list[int]:
        targets = [each.target for each in self._handlers if each.start <= step.offset < each.end]
        return [bisect_left(self._offsets, target) for target in targets]

    def _find_successors(self, index: int) -> list[int]:
        step = self.steps[index]
        successors = self._find_handlers(step)
        if step.jumps:
            successors.append(bisect_left(self._offsets, step.argument))
        if not step.operation.startswith(_NEVER_CONTINUES) and index + 1 < len(self.steps):
            successors.append(index + 1)
        return successors

    def _skip_comprehension(self, index: int) -> int:
        """Return the first step after an inlined comprehension has restored the variable that it hid."""
        variable = self.steps[index].argument
        head = next(step for step in self.steps[index:] if step.operation == "FOR_ITER")
        end = bisect_left(self._offsets, head.argument)
        accesses = [(step.operation, step.argument) for step in self.steps]
        return accesses.index(("WRITE", variable), end) + 1


def _split(instruction: dis.Instruction) -> list[_Step]:
    """Return the steps of an instruction. An instruction such as STORE_FAST_LOAD_FAST has two steps."""
    offset, name, argument = instruction.offset, instruction.opname, instruction.argval
    if name in ("EXTENDED_ARG", "PRECALL", "MAKE_CELL", "NOP"):
        return []
    if name == "LOAD_FAST_AND_CLEAR":
        return [_Step(offset, "HIDE", argument)]
    if instruction.opcode not in (*dis.haslocal, *dis.hasfree):
        return [_Step(offset, name, argument, instruction.opcode in dis.hasjrel)]
    variables = argument if isinstance(argument, tuple) else (argument,)
    verbs = re.findall("LOAD|STORE|DELETE", name)
    return [
        _Step(offset, "WRITE" if verb == "STORE" else "READ", variable)
        for verb, variable in zip(verbs, variables, strict=True)
    ]


_read_program = lru_cache(maxsize=256)(_Program)


@lru_cache(maxsize=256)
def read_loop(code: CodeType, offset: int) -> Loop | None:
    """Describe the loop whose head is at ``offset``.

    Return None unless the loop iterates directly over ``<receiver>.rounds()`` and is in no other loop.
    """
    program = _read_program(code)
    steps = program.steps
    head = program.locate(offset)
    if [step.operation for step in steps[head - 2 : head + 1]] != ["CALL", "GET_ITER", "FOR_ITER"]:
        return None
    first = head - 3
    while steps[first].operation in _ATTRIBUTE_ACCESSES:
        first -= 1
    path = tuple(step.argument for step in steps[first : head - 2])
    if steps[first].operation != "READ" or path[-1] != "rounds" or steps[head - 2].argument != 0:
        return None
    if any(step.jumps and steps[first].offset < step.argument <= steps[head - 1].offset for step in steps):
        return None  # The iterator can come from another branch of a conditional expression.
    if first in program.reach(head):
        return None
    live = [
        variable
        for variable in dict.fromkeys(code.co_varnames + code.co_cellvars + code.co_freevars)
        if any(steps[index][1:3] == ("READ", variable) for index in program.reach(head, variable))
    ]
    return Loop(path[:-1], tuple(live))


@lru_cache(maxsize=256)
def is_in_loop(code: CodeType, offset: int) -> bool:
    """Return whether the instruction at ``offset`` can run more than once in one call."""
    program = _read_program(code)
    index = program.locate(offset)
    return index in program.reach(index)


@lru_cache(maxsize=1024)
def read_references(code: CodeType) -> References:
    """Return the global variables, modules and attributes that ``code`` names."""
    paths: list[tuple[str, ...]] = []
    imports: list[str] = []
    names = set(code.co_names)
    continues_path = False
    for instruction in dis.get_instructions(code):
        if instruction.opname in _GLOBAL_ACCESSES:
            paths.append((instruction.argval,))
            continues_path = True
        elif instruction.opname in _ATTRIBUTE_ACCESSES and continues_path:
            paths[-1] += (instruction.argval,)
        elif instruction.opname != "EXTENDED_ARG":
            continues_path = False
        if instruction.opname == "IMPORT_NAME":
            imports.append(instruction.argval)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            nested = read_references(constant)
            paths += nested.paths
            imports += nested.imports
            names |= nested.names
    return References(tuple(dict.fromkeys(paths)), tuple(imports), frozenset(names))
