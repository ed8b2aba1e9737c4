"""Find the hosted tools that a request gets from a model's settings, in the provider's own format."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def hosted_servers(*bodies: object) -> list[Mapping[str, Any]]:
    """Return the servers in these parts of a request's body: OpenAI's `tools` and Anthropic's `mcp_servers`."""
    found: list[Mapping[str, Any]] = []
    for body in bodies:
        if isinstance(body, Mapping):
            found += [each for each in _objects(body.get("tools")) if each.get("type") == "mcp"]
            found += _objects(body.get("mcp_servers"))
    return found


def acts_at_provider(*bodies: object) -> bool:
    """Return whether they let the provider run any tool, or add to a conversation that it keeps."""
    given = [each for each in bodies if isinstance(each, Mapping)]
    kinds = {str(tool.get("type") or "function") for body in given for tool in _objects(body.get("tools"))}
    return bool(
        kinds - {"function", "custom"} or hosted_servers(*given) or any(each.get("conversation") for each in given)
    )


def _objects(given: object) -> list[Mapping[str, Any]]:
    return [each for each in given if isinstance(each, Mapping)] if isinstance(given, list | tuple) else []
