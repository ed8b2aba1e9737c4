"""Typed views of a context's roots: maps, lists, texts, counters, sets, registers and task boards."""

from tallystick.contexts.views.board import BoardView
from tallystick.contexts.views.claims import Claim
from tallystick.contexts.views.counter import CounterView
from tallystick.contexts.views.list import ListView
from tallystick.contexts.views.map import MapView
from tallystick.contexts.views.register import RegisterView
from tallystick.contexts.views.root import ReplicaAccess
from tallystick.contexts.views.set import Element, SetView
from tallystick.contexts.views.text import TextView
from tallystick.contexts.views.text_anchor import TextAnchor
from tallystick.contexts.views.values import Value, ValueLike
from tallystick.contexts.views.views import Views
from tallystick.workflows.claim_table import ClaimInfo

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
