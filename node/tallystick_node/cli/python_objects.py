"""Loads Python objects given to commands as `MODULE`, `MODULE:NAME` or `FILE.py`, also from the current folder."""

from __future__ import annotations

import importlib
import importlib.util
import sys
import traceback
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any

import click

from tallystick._common.printable import printable
from tallystick._util.lazy_imports import names_in
from tallystick.schemas import Known, SchemaKnowledge, Upcaster
from tallystick.workflows.decorator import workflows_in
from tallystick_node.cli.errors import CliError, ExitCode

if TYPE_CHECKING:
    from tallystick import Workflow


def load_upcasters(text: str) -> list[SchemaKnowledge]:
    """Return the upcasters and other schema knowledge of a module, or of one name, which may be a list.

    Raises:
        click.BadParameter: the module or name does not exist or can't be imported, or contains no such object.
    """
    module, name = _module(text)
    found = names_in(module) if not name else [_attribute(module, name)]
    listed = [part for item in found for part in (item if name and isinstance(item, Sequence) else [item])]
    known = [item for item in listed if isinstance(item, Known | Upcaster)]
    if not known or (name and len(known) != len(listed)):
        raise click.BadParameter(f"{text} contains no upcasters (see tallystick.schemas)")
    return list({id(item): item for item in known}.values())


def load_model(text: str) -> object:
    """Return the object of a name in a module. The client checks that it is a Pydantic model.

    Raises:
        click.BadParameter: the module or name does not exist, or no name was given.
    """
    module, name = _module(text)
    if not name:
        raise click.BadParameter(f"{text} contains several models; name one: {text}:NAME")
    return _attribute(module, name)


def load_secrets(text: str) -> list[object]:
    """Return the entries for `secrets=` that a name in a module has. The client checks them.

    Raises:
        click.BadParameter: the module or name does not exist, or no name was given.
    """
    module, name = _module(text)
    if not name:
        raise click.BadParameter(f"name the sources of secrets in {text}, as in {text}:SECRETS")
    found = _attribute(module, name)
    return list(found) if isinstance(found, list | tuple) else [found]


def load_workflows(texts: Sequence[str]) -> list[Workflow[Any]]:
    """Return the workflows that modules define or import, or those with the given names.

    Raises:
        click.BadParameter: a module or name does not exist, or a module can't be imported.
        CliError: a module has no workflow, or two workflows have the same name.
    """
    by_name: dict[str, Workflow[Any]] = {}
    for text in texts:
        module, name = _module(text)
        found = list(workflows_in(_attribute(module, name) if name else module))
        if not found:
            advice = "Decorate a function with @tallystick.workflow, at the top level of the module."
            raise CliError(f"{text} has no workflow", ExitCode.USAGE, advice)
        for each in found:
            if (other := by_name.setdefault(each.name, each)) is not each:
                places = f"one in {other.function.__module__} and one in {each.function.__module__}"
                advice = "Give one of them another name, with @tallystick.workflow(name=...)."
                raise CliError(f"two workflows have the name {each.name!r}, {places}", ExitCode.USAGE, advice)
    return list(by_name.values())


def _module(text: str) -> tuple[ModuleType, str]:
    module_name, _, name = text.partition(":")
    here = str(Path.cwd())
    if here not in sys.path:
        sys.path.insert(0, here)
    try:
        return _file(Path(module_name)) if module_name.endswith(".py") else importlib.import_module(module_name), name
    except click.BadParameter:
        raise
    except (Exception, SystemExit) as error:  # The module's code can raise anything.
        frames = traceback.extract_tb(error.__traceback__)
        own = [frame for frame in frames if frame.filename != __file__ and "importlib" not in frame.filename]
        if own:
            click.echo(printable("".join(traceback.format_list(own))), err=True, nl=False)
        kind = "" if isinstance(error, ImportError | SyntaxError) else f"{type(error).__name__}: "
        raise click.BadParameter(printable(f"{module_name}: {kind}{error}")) from error


def _file(path: Path) -> ModuleType:
    if not path.is_file():
        raise click.BadParameter(f"there is no file {path}")
    sys.path.insert(0, str(path.parent.resolve()))
    if name := _importable_name(path.resolve()):  # Another module may import it too, and its code must run only once.
        return importlib.import_module(name)
    spec = importlib.util.spec_from_file_location(path.stem, path)
    if spec is None or spec.loader is None:
        raise click.BadParameter(f"{path} is not a Python file")
    module = importlib.util.module_from_spec(spec)
    sys.modules.setdefault(path.stem, module)
    spec.loader.exec_module(module)
    return module


def _importable_name(path: Path) -> str:
    """Return the name under which `import` finds a file, or "". A file of a package gets the package's name too."""
    names = [path.stem]
    if path.is_relative_to(Path.cwd()) and (path.parent / "__init__.py").is_file():
        names.insert(0, ".".join(path.relative_to(Path.cwd()).with_suffix("").parts).removesuffix(".__init__"))
    for name in names:
        with suppress(ModuleNotFoundError, ValueError):
            spec = importlib.util.find_spec(name)
            if spec is not None and spec.origin and Path(spec.origin).resolve() == path:
                return name
    return ""


def _attribute(module: ModuleType, name: str) -> object:
    if not hasattr(module, name):
        raise click.BadParameter(f"{module.__name__} has no {name}")
    found: object = getattr(module, name)
    return found
