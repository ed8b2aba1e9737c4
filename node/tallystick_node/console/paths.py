"""Addresses of the pages, for `ui.link` and `ui.navigate.to`. Names are in the query, since they may be `..`."""

from __future__ import annotations

from typing import Final
from urllib.parse import urlencode

OVERVIEW: Final = "/"
RUNS: Final = "/runs"
AGENT: Final = "/agent"
CONTEXT: Final = "/context"


def overview_path(namespace: str, **query: str | int | None) -> str:
    """Return the address of a namespace's overview."""
    return with_query(OVERVIEW, namespace=namespace, **query)


def runs_path(namespace: str, **filters: str) -> str:
    """Return the address of a namespace's runs, for example with `status="failed"`."""
    return with_query(RUNS, namespace=namespace, **filters)


def agent_path(namespace: str, name: str, branch: str = "main", **query: str | int | None) -> str:
    """Return the address of an agent's page, for example with `seq=7`."""
    return with_query(AGENT, namespace=namespace, name=name, branch=None if branch == "main" else branch, **query)


def context_path(namespace: str, name: str, **query: str | int | None) -> str:
    """Return the address of a context's page."""
    return with_query(CONTEXT, namespace=namespace, name=name, **query)


def with_query(path: str, /, **query: str | int | None) -> str:
    """Return a path with a quoted query, without the values None and ""."""
    given = urlencode({name: value for name, value in query.items() if value not in (None, "")})
    return f"{path}?{given}" if given else path
