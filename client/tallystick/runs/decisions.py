"""The decisions of a person about the holds of a run. Each decision is a note, so it counts for all later replays."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import Final, TypedDict


class Decision(TypedDict, total=False):
    """What one answer to a hold changes. A call's id is the digest of its name.

    Attributes:
        ignore: by the label of a step, the arguments that no longer identify its calls.
        keep: by the id of a new call or by a label, the name of the stored call that takes its place.
        allow: the ids of new calls that are made although the history isn't used up.
        drop: the ids of stored calls that the code no longer has to repeat.
        counted: the arguments that don't show which of several equal calls is meant. The replay stores this itself.
        answers: by their keys, the answers to holds that don't come from the journal's own rule.
    """

    ignore: dict[str, list[str]]
    keep: dict[str, str]
    allow: list[str]
    drop: list[str]
    counted: list[str]
    answers: dict[str, str]


class Decisions:
    """All decisions about one run. The attributes are those of `Decision`."""

    def __init__(self) -> None:
        self.ignore: Final[dict[str, set[str]]] = defaultdict(set)
        self.keep: Final[dict[str, str]] = {}
        self.allow: Final[set[str]] = set()
        self.drop: Final[set[str]] = set()
        self.counted: Final[set[str]] = set()
        self.answers: Final[dict[str, str]] = {}

    def add(self, decisions: Iterable[Decision]) -> None:
        for each in decisions:
            for label, names in each.get("ignore", {}).items():
                self.ignore[label].update(names)
            self.keep.update(each.get("keep", {}))
            self.allow.update(each.get("allow", ()))
            self.drop.update(each.get("drop", ()))
            self.counted.update(each.get("counted", ()))
            self.answers.update(each.get("answers", {}))
