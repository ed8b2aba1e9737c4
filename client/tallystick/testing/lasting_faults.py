"""Finds the faults that are still in effect, from their texts in a timeline.

A text begins with the cluster's method, and continues with its arguments: "kill a, b", "cut a -> b", "fill disk of a".
`fail_next` is left out, since it ends by itself.
"""

from __future__ import annotations

import re
from typing import Final

LASTING_KEPT: Final = 200
"""This many faults in effect are remembered, the newest."""

_LINKS: Final = ("partition", "cut", "delay", "lose")
_DOWN: Final = ("kill", "stop", "power_cut", "pause")
_DISK: Final = ("fill_disk", "slow_disk", "stuck_disk")
_ENDS: Final = {
    "start": _DOWN,
    "restart": _DOWN,
    "remove_node": (*_DOWN, *_DISK, "jump_clock"),
    "resume": ("pause",),
    "heal_disk": _DISK,
    "jump_clock": ("jump_clock",),
    "wake_worker": ("stall_worker",),
}
"""The faults of a node that each method ends."""
_END_OF: Final = "end of "
_NO_OFFSET: Final = re.compile(r"jump.clock .* [+-]?0 s")
_METHOD: Final = re.compile(r"(\w+(?: (?:disk|clock|worker|node|next|cut)\b)?)(?: of\b)?(.*)", re.DOTALL)
_LINK: Final = re.compile(r"\S+ -> \S+")


class LastingFaults:
    """The faults that have begun and not ended, with their times."""

    def __init__(self) -> None:
        self.faults: list[tuple[float, str]] = []

    def add(self, at_s: float, text: str) -> None:
        """Take note of a fault or of the end of one."""
        method, names = _parts(text)
        kept = [(since_s, fault) for since_s, fault in self.faults if not _ends(text, fault)]
        if text.startswith(_END_OF):  # of nested blocks with the same fault, only the inner one ends
            kept = [*kept, *[each for each in self.faults if each[1] == text.removeprefix(_END_OF)][:-1]]
        if method in _DOWN:
            kept += [
                (at_s, f"{method} {name}") for name in names if all(f"{method} {name}" != each for _, each in kept)
            ]
        elif method in (*_LINKS, *_DISK, "jump_clock", "stall_worker") and not _NO_OFFSET.fullmatch(text):
            kept.append((at_s, text))
        self.faults = sorted(kept, key=lambda each: each[0])[-LASTING_KEPT:]


def method_of(text: str) -> str:
    """Return the method that a fault's text names, such as "fill_disk"."""
    return _parts(text)[0]


def _parts(text: str) -> tuple[str, list[str]]:
    match = _METHOD.match(text)
    return (match[1].replace(" ", "_"), re.findall(r"[^\s,]+", match[2])) if match else ("", [])


def _ends(text: str, fault: str) -> bool:
    (method, names), (fault_method, fault_names) = _parts(text), _parts(fault)
    if method == "heal":
        return fault_method in _LINKS
    if method == "mend":
        return fault_method == "cut" and names == fault_names
    if method in ("delay", "lose"):
        return fault_method == method and _LINK.findall(text) == _LINK.findall(fault)
    return text == _END_OF + fault or (fault_method in _ENDS.get(method, ()) and fault_names[0] in names)
