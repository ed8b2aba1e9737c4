"""What a function has captured from the functions around it, and where it is written."""

from __future__ import annotations

import ast
import inspect
import linecache
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache


def captured(function: object) -> dict[str, object]:
    """Return the variables of outer functions that a function or method uses. Other objects have none."""
    function, found = function.__func__ if inspect.ismethod(function) else function, {}
    if inspect.isfunction(function):
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            with suppress(ValueError):  # The variable has no value yet.
                found[name] = cell.cell_contents
    return found


def has_closure(function: Callable[..., object]) -> bool:
    """Return whether `captured` can find anything in the function within any decorators."""
    return getattr(inspect.unwrap(function), "__closure__", None) is not None


def file_of(function: object) -> str:
    """Return the file in which a function or method is written, or "" for another object."""
    return function.__code__.co_filename if hasattr(function, "__code__") else ""


def lambda_text(function: object) -> str:
    """Return the source of a lambda without its layout, or "" if its line and parameters don't identify one."""
    if not inspect.isfunction(function) or function.__name__ != "<lambda>":
        return ""
    source = "".join(linecache.getlines(file_of(function), function.__globals__))
    place = function.__code__.co_firstlineno, frozenset(inspect.signature(function).parameters)
    return _lambdas_by_place(source).get(place, "")


@lru_cache(maxsize=32)
def _lambdas_by_place(source: str) -> dict[tuple[int, frozenset[str]], str]:
    found: dict[tuple[int, frozenset[str]], str] = {}
    with suppress(SyntaxError, ValueError):
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Lambda):
                place = node.lineno, frozenset(each.arg for each in ast.walk(node.args) if isinstance(each, ast.arg))
                text = ast.unparse(node).replace('"', "'")  # Versions of Python choose different quotes.
                found[place] = text if found.get(place, text) == text else ""
    return found


def has_other_closure(one: object, other: object, depth: int = 3) -> bool:
    """Return whether two functions have captured different values, as two that one factory has made."""
    if one is other or not (inspect.isfunction(one) and inspect.isfunction(other)):
        return False
    own, others = captured(inspect.unwrap(one)), captured(inspect.unwrap(other))
    return any(_differs(own[name], others[name], depth) for name in own.keys() & others.keys())


def _differs(one: object, other: object, depth: int) -> bool:
    if inspect.isfunction(one) and inspect.isfunction(other):  # A nested `def` makes a new object each time.
        is_same_code = inspect.unwrap(one).__code__ is inspect.unwrap(other).__code__
        return not is_same_code or (depth > 0 and has_other_closure(one, other, depth - 1))
    try:
        return one is not other and bool(one != other)
    except TypeError, ValueError:  # as for arrays, whose comparison has no truth value
        return True
