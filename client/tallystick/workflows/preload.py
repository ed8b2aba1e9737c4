"""Reads the files that runs need before a worker takes its first run.

A workflow's code gets the error of an import that it sets off, so a short lack of file descriptors would fail its run
for good.
"""

from __future__ import annotations

import ast
import functools
import importlib
import inspect
import linecache
import pkgutil
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

from tallystick._inspection.closures import file_of

PACKAGES: Final = ("_blocking", "_inspection", "agents", "contexts", "runs", "secrets", "workflows")
"""The parts of the client that a workflow's code can reach, and that are otherwise imported at their first use."""

_MODULES: Final = (
    *("tallystick._current_run", "tallystick.steps", "tallystick.sync", "email.utils", "jsonschema_rs"),
    *("tallystick._generated.twins", "tallystick._generated.context_twins"),
)


def preload(functions: Iterable[Callable[..., object]]) -> None:
    """Import what runs need, and read the source of these functions, whose lambdas are known by their text."""
    _import_all()
    for function in map(inspect.unwrap, functions):
        linecache.getlines(file_of(function), getattr(function, "__globals__", None))


@functools.cache
def _import_all() -> None:
    for name in PACKAGES:
        package = importlib.import_module(f"tallystick.{name}")
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            if not module.name.endswith(".tracing"):  # It needs an extra, and a worker that traces imports it.
                importlib.import_module(module.name)
    for name in _MODULES:
        with suppress(ImportError):  # Its users say what to install.
            importlib.import_module(name)
    # These libraries too import their parts at the first use.
    ast.unparse(ast.parse(""))
    importlib.import_module("pycrdt").Doc()
    with suppress(ImportError):
        from pydantic import RootModel, TypeAdapter

        importlib.import_module("pydantic.dataclasses")
        TypeAdapter(RootModel[int]).json_schema()
