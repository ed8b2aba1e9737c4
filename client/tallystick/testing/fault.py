"""`Fault`: one fault of a cluster as a value, with its start and its duration."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

LEADER: Final = "leader"
"""Stands for the node that leads when the fault begins."""

SIGNATURES: Final[Mapping[str, tuple[int, int | None]]] = {
    "kill": (1, None),
    "stop": (1, 1),
    "power_cut": (1, None),
    "pause": (1, None),
    "partition": (1, None),
    "cut": (2, 2),
    "drop": (2, 2),
    "delay": (2, 2),
    "lose": (2, 2),
    "fail_next": (0, 0),
    "fill_disk": (1, 1),
    "jump_clock": (1, 1),
}
"""Methods of a cluster that begin a fault, with the least and most leading arguments that name nodes or clients."""


@dataclass(frozen=True, slots=True, init=False, repr=False)
class Fault:
    """A call of a cluster's method, such as `kill` or `cut`, with its time. Its `repr` is Python that creates it.

    Example:
        Fault("kill", "leader", at_s=0.5, for_s=2.0)
        Fault("partition", ["a", "clients"], ["b", "c"], at_s=1.0, for_s=3.0)
        Fault("fail_next", 2, after_effect=True, at_s=0.1)

    Args:
        kind: name of the method, one of `SIGNATURES`.
        args: its arguments; nodes and clients are given by position. "leader" is the node that leads at `at_s`.
        at_s: seconds from the start of the `faults` block.
        for_s: seconds until the fault ends. None: it lasts until the end of the block. `drop` and `fail_next`
            have no duration.
        options: its keyword arguments.

    Raises:
        ValueError: an unknown kind, too few arguments, or a time that is negative or not finite.
    """

    kind: str
    args: tuple[Any, ...]
    at_s: float
    for_s: float | None
    options: tuple[tuple[str, Any], ...]

    def __init__(self, kind: str, *args: object, at_s: float, for_s: float | None = None, **options: object) -> None:
        if kind not in SIGNATURES:
            raise ValueError(f"the kind of fault {kind!r} is none of {', '.join(SIGNATURES)}")
        if len(args) < SIGNATURES[kind][0]:
            raise ValueError(f"{kind} needs {SIGNATURES[kind][0]} of nodes, clients or groups, given by position")
        if not (0 <= at_s < math.inf and 0 <= (for_s or 0) < math.inf):
            raise ValueError(f"at_s and for_s of {kind} must be finite and at least 0, not {at_s} and {for_s}")
        object.__setattr__(self, "kind", kind)
        object.__setattr__(self, "args", tuple(map(_frozen, args)))
        object.__setattr__(self, "at_s", at_s)
        object.__setattr__(self, "for_s", for_s)
        object.__setattr__(self, "options", tuple(sorted(options.items())))

    @property
    def names(self) -> tuple[str, ...]:
        """Nodes and clients that it concerns."""
        ends = self.args[: SIGNATURES[self.kind][1]]
        return tuple(name for end in ends for name in (end if isinstance(end, tuple) else (end,)))

    def __repr__(self) -> str:
        duration = () if self.for_s is None else (("for_s", self.for_s),)
        named = (f"{name}={_python(value)}" for name, value in (*self.options, ("at_s", self.at_s), *duration))
        return f"Fault({', '.join((*map(_python, (self.kind, *self.args)), *named))})"


def _frozen(value: object) -> object:
    if isinstance(value, set | frozenset):
        return tuple(sorted(value))  # the order of a set differs between processes
    return tuple(value) if isinstance(value, list) else value


def _python(value: object) -> str:
    return json.dumps(value, ensure_ascii=False) if isinstance(value, str | tuple) else repr(value)
