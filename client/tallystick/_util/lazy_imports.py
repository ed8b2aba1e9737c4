"""Carry out the `lazy` imports of Python 3.15 that a replay would skip together with the steps that use them."""

from __future__ import annotations

import importlib
import sys
import types
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final

from tallystick._util.library_files import is_of_library

_LAZY: Final[Any] = getattr(types, "LazyImportType", None)


def _resolved(value: Any) -> object:
    """Return what a lazy import stands for. Other values and failing imports stay as they are."""
    if type(value) is _LAZY:
        with suppress(Exception):  # The program gets that error if it uses the name.
            return value.resolve()
    return value


def names_in(module: types.ModuleType) -> list[object]:
    """Return the values of a module's names. Only the program's own lazy imports are resolved, not a library's."""
    names = object.__getattribute__(module, "__dict__")  # `vars` would set off a library's own kind of lazy module.
    return [*map(_resolved, [*names.values()])] if _is_of_program(module) else [*names.values()]


def _is_of_program(module: object) -> bool:
    if _LAZY is None or not issubclass(type(module), types.ModuleType):
        return False
    file = object.__getattribute__(module, "__dict__").get("__file__")
    return isinstance(file, str) and not is_of_library(file)


def import_pending(wanted: str = "") -> None:
    """Carry out the program's lazy imports, and those of libraries that lead to the module with this name."""
    if _LAZY is None:
        return
    pending, parts = getattr(sys, "lazy_modules", ()), wanted.split(".")
    _resolve_own(len(sys.modules), len(pending))
    for name in (".".join(parts[: count + 1]) for count in range(len(parts))):
        if name not in sys.modules and name in pending:
            with suppress(Exception):
                importlib.import_module(name)


@lru_cache(maxsize=1)
def _resolve_own(*_counts_of_modules: int) -> None:
    """Go through all modules, which takes milliseconds. That is needed again only once those counts have changed."""
    seen = set[str]()
    while new := sys.modules.copy().keys() - seen:  # An import may bring further modules of the program.
        seen |= new
        for name in sorted(new):
            if (module := sys.modules.get(name)) is not None and _is_of_program(module):
                names_in(module)
