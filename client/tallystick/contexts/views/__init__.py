"""Typed views of a context's roots: maps, lists, texts, counters, sets, registers and task boards."""

import importlib
from typing import TYPE_CHECKING, Final

from tallystick.contexts.views.counter import CounterView
from tallystick.contexts.views.list import ListView
from tallystick.contexts.views.map import MapView
from tallystick.contexts.views.register import RegisterView
from tallystick.contexts.views.root import ReplicaAccess
from tallystick.contexts.views.set import Element, SetView
from tallystick.contexts.views.text import TextView
from tallystick.contexts.views.text_anchor import TextAnchor
from tallystick.contexts.views.values import Value, ValueLike

if TYPE_CHECKING:
    from tallystick.contexts.views.board import BoardView
    from tallystick.contexts.views.claims import Claim
    from tallystick.contexts.views.views import Views
    from tallystick.workflows.claim_table import ClaimInfo

# Boards are imported at their first use. They load much of the client, which a node's document worker doesn't need.
_HOMES: Final = {
    "BoardView": "contexts.views.board",
    "Claim": "contexts.views.claims",
    "ClaimInfo": "workflows.claim_table",
    "Views": "contexts.views.views",
}


def __getattr__(name: str) -> object:
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"tallystick.{_HOMES[name]}"), name)


__all__ = [
    "BoardView",
    "Claim",
    "ClaimInfo",
    "CounterView",
    "Element",
    "ListView",
    "MapView",
    "RegisterView",
    "ReplicaAccess",
    "SetView",
    "TextAnchor",
    "TextView",
    "Value",
    "ValueLike",
    "Views",
]
