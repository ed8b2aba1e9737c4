"""Warn of turns that have called tools, but have neither finished nor been saved when their run ends.

A note is stored before a turn first calls each tool. So the warning needs no code to run when the turn is lost.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick.runs.notes import DIVERGED, KEPT, Note, Notes


class UnsavedTurn:
    """The notes of one turn. They have the kind that the readers of warnings list."""

    def __init__(self, notes: Notes, identity: JSON) -> None:
        self._notes, self._identity = notes, identity
        self.will_be_saved = False
        """The adapter saves the turn once its error has left the loop, so the log needs no early warning."""

    def add(self, who: str, label: str, call: str = "", subgraphs: Sequence[str] = ()) -> None:
        """Record that the turn is about to call a tool, in the step named `call`. The warning begins with `who`."""
        own, tool = self._own(), label.removeprefix("tool/")
        if all((each.value["tool"], each.value.get("subgraphs", [])) != (tool, [*subgraphs]) for each in own):
            value = {"new": "", "turn": self._id, "who": who, "tool": tool, "call": call, "subgraphs": [*subgraphs]}
            self._notes.add(DIVERGED, digest_of([self._id, len(own)]), value)

    def abandon(self, subgraph: str) -> None:
        """Keep the warning for the calls within a subgraph whose error was caught, even if the turn finishes."""
        for each in self._own():
            if subgraph in each.value.get("subgraphs", ()):
                UnsavedTurn(self._notes, [self._id, subgraph]).add(each.value["who"], each.value["tool"])

    def withdraw(self) -> None:
        """Record that the turn has finished, or that its conversation has its tool calls."""
        if not (own := self._own()):
            return
        # If a person has let a renamed agent keep the calls of its earlier name, it answers for those too.
        kept = {each.value["stored"] for each in self._notes.of_kind(KEPT) if "stored" in each.value}
        former = [each for each in self._notes.of_kind(DIVERGED) if each.value.get("call") in kept] if kept else []
        self._notes.withdraw_warnings([*own, *former])

    def warnings(self) -> list[str]:
        """Return the warning that is due if the turn gets no further, if any."""
        return turn_warnings(each.value for each in self._own())

    @property
    def _id(self) -> str:
        return digest_of(["unsaved turn", self._identity])  # A loop's identity can change until its first call.

    def _own(self) -> list[Note]:
        return self._notes.numbered(DIVERGED, self._id)


def turn_warnings(values: Iterable[Mapping[str, Any]]) -> list[str]:
    """Return a warning for each turn among the values of notes that haven't been withdrawn."""
    turns: dict[tuple[str, str], set[str]] = {}
    for each in values:
        if "turn" in each:
            turns.setdefault((each["turn"], each["who"]), set()).add(each["tool"])
    return [
        f"{who} stopped after it had asked for {', '.join(sorted(tools))}. No later turn gets the results of "
        "such calls, even if they have finished, so a model may ask again. That does no harm if a tool only reads. "
        "Otherwise, check its effect, and protect later runs by making it in a step with once_per. If the run has "
        "failed, first remove the cause and retry it, since once_per changes the effect_key. A retry repeats the "
        "calls that were unfinished, or in a graph their whole tasks"
        for (_, who), tools in turns.items()
    ]
