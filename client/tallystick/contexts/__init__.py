"""Shared contexts: documents that several agents edit at once, each on a local replica."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from tallystick._model.cursor import Cursor
    from tallystick.contexts.changes import Author, Change, ChangeKind, Lagged
    from tallystick.contexts.context import Context
    from tallystick.contexts.delivery import Ack
    from tallystick.contexts.node_records import (
        BlameLine,
        Compaction,
        ContextMeasure,
        Edit,
        LateEdit,
        LateEdits,
        NodeDigest,
        NodeTrim,
        Overlap,
        RootContent,
        Verified,
        Version,
    )
    from tallystick.contexts.presence import Presence, Present
    from tallystick.contexts.rejected_edits import Refusal
    from tallystick.contexts.resolve_overlaps import KEEP_BOTH, KeepBoth
    from tallystick.contexts.run_replica import Draft
    from tallystick.contexts.stored_context import StoredContext
    from tallystick.contexts.subscribers import ChangeOrLagged, Told
    from tallystick.contexts.transaction import Transaction
    from tallystick.contexts.views import (
        BoardView,
        Claim,
        ClaimInfo,
        CounterView,
        ListView,
        MapView,
        RegisterView,
        SetView,
        TextAnchor,
        TextView,
        Value,
        ValueLike,
    )

# Names are imported on first use, so that modules without pycrdt load quickly.
_NAMES: Final = {
    "_model.cursor": ("Cursor",),
    "contexts.changes": ("Author", "Change", "ChangeKind", "Lagged"),
    "contexts.context": ("Context",),
    "contexts.delivery": ("Ack",),
    "contexts.node_records": (
        "BlameLine",
        "Compaction",
        "ContextMeasure",
        "Edit",
        "LateEdit",
        "LateEdits",
        "NodeDigest",
        "NodeTrim",
        "Overlap",
        "RootContent",
        "Verified",
        "Version",
    ),
    "contexts.presence": ("Presence", "Present"),
    "contexts.rejected_edits": ("Refusal",),
    "contexts.resolve_overlaps": ("KEEP_BOTH", "KeepBoth"),
    "contexts.run_replica": ("Draft",),
    "contexts.stored_context": ("StoredContext",),
    "contexts.subscribers": ("ChangeOrLagged", "Told"),
    "contexts.transaction": ("Transaction",),
    "contexts.views": (
        "BoardView",
        "Claim",
        "ClaimInfo",
        "CounterView",
        "ListView",
        "MapView",
        "RegisterView",
        "SetView",
        "TextAnchor",
        "TextView",
        "Value",
        "ValueLike",
    ),
}
_HOMES: Final = {name: module for module, names in _NAMES.items() for name in names}


def __getattr__(name: str) -> object:
    if name not in _HOMES:
        raise AttributeError(f"module 'tallystick.contexts' has no attribute {name!r}")
    value: object = getattr(importlib.import_module(f"tallystick.{_HOMES[name]}"), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    """Return all names, also those that are not loaded yet."""
    return sorted({*globals(), *__all__})


__all__ = [
    "KEEP_BOTH",
    "Ack",
    "Author",
    "BlameLine",
    "BoardView",
    "Change",
    "ChangeKind",
    "ChangeOrLagged",
    "Claim",
    "ClaimInfo",
    "Compaction",
    "Context",
    "ContextMeasure",
    "CounterView",
    "Cursor",
    "Draft",
    "Edit",
    "KeepBoth",
    "Lagged",
    "LateEdit",
    "LateEdits",
    "ListView",
    "MapView",
    "NodeDigest",
    "NodeTrim",
    "Overlap",
    "Presence",
    "Present",
    "Refusal",
    "RegisterView",
    "RootContent",
    "SetView",
    "StoredContext",
    "TextAnchor",
    "TextView",
    "Told",
    "Transaction",
    "Value",
    "ValueLike",
    "Verified",
    "Version",
]
