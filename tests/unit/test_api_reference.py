"""The generated reference of the client against the objects that programs import: nothing is missing or different."""

from __future__ import annotations

import ast
import dataclasses
import enum
import importlib
import inspect
import re
from functools import cache, cached_property
from pathlib import Path
from typing import Final

import pytest

import tallystick
from scripts import docstrings, generate_api
from tests.cluster.harness.docs import ROOT, blocks

REFERENCE: Final = ROOT / "docs" / "reference"
PAGES: Final = [REFERENCE / "api.md", *sorted((REFERENCE / "api").glob("*.md"))]

pytestmark = pytest.mark.slow


@cache
def _entries() -> dict[str, str]:
    """The text below each heading that is a name."""
    text = "".join(page.read_text(encoding="utf-8") for page in PAGES)
    found: dict[str, str] = {}
    for name, below in re.findall(r"^#+ `([\w.]+)`\n(.*?)(?=^##|\Z)", text, re.MULTILINE | re.DOTALL):
        found[name] = found.get(name, "") + below  # Two classes are called ChangeKind.
    return found


def _exported() -> dict[str, object]:
    packages = [importlib.import_module(f"tallystick{below}") for below in generate_api.PACKAGES]
    return {f"{each.__name__}.{name}": getattr(each, name) for each in packages for name in each.__all__}


def _classes() -> set[type]:
    found = {value for value in _exported().values() if inspect.isclass(value)}
    return {
        each for each in found if each.__module__.startswith("tallystick.") and each.__module__ != "tallystick.errors"
    }


def _assert_same_parameters(name: str, function: object) -> None:
    assert callable(function)
    (shown,) = ast.parse(_entries()[name].split("```")[1].removeprefix("py").rstrip() + ": ...").body
    assert isinstance(shown, ast.FunctionDef | ast.AsyncFunctionDef)
    real = [each for each in inspect.signature(function).parameters if each not in ("self", "cls")]
    assert sorted(each.arg for each in ast.walk(shown.args) if isinstance(each, ast.arg)) == sorted(real), name
    assert isinstance(shown, ast.AsyncFunctionDef) == inspect.iscoroutinefunction(function), name


def test_every_function_is_there_with_its_parameters() -> None:
    functions = {name: value for name, value in _exported().items() if inspect.isfunction(value)}
    assert len(functions) > 10
    for name, function in functions.items():
        if name.endswith(f".{function.__name__}"):
            _assert_same_parameters(name, function)
        else:
            assert f" = {function.__name__}\n" in _entries()[name]  # an older name
    entry_page = PAGES[0].read_text(encoding="utf-8")
    assert [name for name in tallystick.ops.__all__ if name.islower() and f"| `ops.{name}(" not in entry_page] == []


def test_every_class_is_there_with_its_methods_and_attributes() -> None:
    assert {tallystick.Client, tallystick.Agent, tallystick.RunHandle, tallystick.RunInfo} <= _classes()
    for owner in _classes():
        entry = _entries()[owner.__name__]
        attributes = [field.name for field in dataclasses.fields(owner)] if dataclasses.is_dataclass(owner) else []
        attributes += owner.__members__ if issubclass(owner, enum.Enum) else ()
        for name, member in vars(owner).items():
            if name.startswith("_") or generate_api.INTERNAL.fullmatch(f"{owner.__name__}.{name}"):
                continue
            if isinstance(member, property | cached_property):
                attributes.append(name)
            elif inspect.isfunction(member) or isinstance(member, classmethod | staticmethod):
                _assert_same_parameters(f"{owner.__name__}.{name}", getattr(owner, name))
        assert [
            name
            for name in attributes
            if name[0] != "_" and not re.search(rf"(^-|[`)],)\s+`{name}`", entry, re.MULTILINE)
        ] == [], owner


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_examples_are_python_and_are_not_run_as_pages(page: Path) -> None:
    for block in blocks(str(page)):
        assert block.language in ("py", "pycon")
        if block.language == "py" and not re.match(
            r"(@\w+method\n)?(async def|def|class) \w+\([^#]*[^:]\n\Z", block.text
        ):
            ast.parse(block.text, f"{page.name}:{block.line}")


@pytest.mark.parametrize("name", [*generate_api.CORE, *generate_api.COMMON])
def test_a_core_call_has_an_example(name: str) -> None:
    assert _entries()[name if name[0].isupper() else f"tallystick.{name}"].count("```py\n") >= 2


def test_a_docstring_becomes_markdown() -> None:
    text = (
        "Send <it> to `Agent`,\nonce.\n\nExample:\n    a = 1\n\n    b = 2\n\n"
        "Args:\n    a, b: the first\n        two.\n\nRaises, at the end:\n    Invalid: `KEY`, a * b."
    )
    links = {"Agent": "#agent", "Invalid": "errors.md"}
    assert [docstrings.markdown(part, lambda name: links.get(name, "")) for part in docstrings.parse(text)] == [
        "Send &lt;it> to [`Agent`](#agent), once.",
        "**Example:**\n\n```py\na = 1\n\nb = 2\n```",
        "**Parameters:**\n\n- `a`, `b`: The first two.",
        "**Raises, at the end:**\n\n- [`Invalid`](errors.md): `KEY`, a \\* b.",
    ]
