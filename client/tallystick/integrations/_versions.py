"""Errors for a framework that is missing, or whose version does not fit its integration."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from importlib import metadata

from tallystick._common.extras import install_advice


@contextmanager
def requires(extra: str, packages: Mapping[str, tuple[str, str]]) -> Iterator[None]:
    """Wrap the imports of a framework, so that a failure says which versions work.

    A version that is newer than the tested one is accepted as long as the imports succeed.

    Example:
        with requires("mcp", {"mcp": ("2.0.0", "2.4.1")}):
            from mcp.server.mcpserver import MCPServer

    Args:
        extra: the extra that installs the packages.
        packages: the oldest version that works and the newest that was tested, by package.

    Raises:
        ImportError: a package is missing or too old, or lacks an imported name.
    """
    installed = {name: _installed(name) for name in packages}
    found = ", ".join(f"{name} {version or 'is missing'}" for name, version in installed.items())
    working = ", ".join(f"{name} {oldest} to {newest}" for name, (oldest, newest) in packages.items())
    message = f"this integration works with {working}; found: {found}. To install them, {install_advice(extra)}"
    if not all(is_at_least(name, oldest) for name, (oldest, _) in packages.items()):
        raise ImportError(message)
    try:
        yield
    except (ImportError, AttributeError) as error:
        if isinstance(error, ImportError) and (error.name or "").startswith("tallystick."):
            raise  # Another version of the framework wouldn't help.
        raise ImportError(f"{message} ({error})") from error


def is_at_least(package: str, version: str) -> bool:
    """Return whether a package is installed in this version or a later one."""
    return _numbers(_installed(package)) >= _numbers(version)


def _installed(package: str) -> str:
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return ""


def _numbers(version: str) -> tuple[int, ...]:
    return tuple(int(number) for number in re.findall(r"\d+", version)[:3])
