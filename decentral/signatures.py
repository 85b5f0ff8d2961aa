"""Read the parameters and annotations of the user's code in the same way on every version of Python.

Since Python 3.14, an annotation is evaluated when it is first read (PEP 649). Valid code may therefore use
names that only a type checker imports. The functions here return such names as forward references.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Mapping
from typing import Any

if sys.version_info >= (3, 14):
    from annotationlib import Format, get_annotations


def read_parameters(function: Callable[..., Any]) -> Mapping[str, inspect.Parameter]:
    """Return the parameters of a function or of a class's constructor, by name."""
    if sys.version_info >= (3, 14):
        return inspect.signature(function, annotation_format=Format.FORWARDREF).parameters
    return inspect.signature(function).parameters


def read_annotations(owner: Callable[..., Any]) -> dict[str, Any]:
    """Return the annotations of a function or class, without the annotations of base classes."""
    if sys.version_info >= (3, 14):
        return get_annotations(owner, format=Format.FORWARDREF)
    return inspect.get_annotations(owner)
