"""Converts the raw content of roots into plain values, depending on the kind of each root.

It needs only the standard library, so programs that have a document as JSON can use it. It never raises an error for
content that views would not write; such values are shown as they are.

The root map `tallystick` of a document stores the kinds of the other roots, under `roots/<name>`.

    kind        in the document                                         shown as
    map         key -> value                                            object
    list        values                                                  list
    text        text                                                    string
    counter     "<writer>" -> sum of this writer's additions            number
    set         "<element as JSON>#<writer>" -> true                    list, sorted
    register    "<writer>" -> [unix ms, count, value]                   the value, or {"$values": [...]}, latest first
    board       "<task>/<field>" -> value                               object of objects

Bytes are shown as {"$bytes": "<base64>"}.
"""

from __future__ import annotations

import base64
import enum
import json
import math
from collections.abc import Iterable, Mapping
from typing import Final

from msgspec import Struct

from tallystick._model.root_names import RESERVED as RESERVED

_ROOTS: Final = "roots/"

RESTORED: Final = "restored"
"""Key in that root that changes when an earlier content is restored."""

REMOVED: Final = "removed"
ADDED: Final = "added"
"""With `/<board>/<task>`, keys in that root that are set and deleted at once. They show the nodes that an edit removed
a whole task, or made one without a status."""


class Kind(enum.StrEnum):
    """Kind of a root."""

    MAP = "map"
    LIST = "list"
    TEXT = "text"
    COUNTER = "counter"
    SET = "set"
    REGISTER = "register"
    BOARD = "board"


OWN_KEYS: Final = frozenset({Kind.COUNTER, Kind.SET, Kind.REGISTER})
"""Kinds whose roots have keys for each writer."""


class Slot(Struct, frozen=True):
    """Value of a register that one writer set.

    Attributes:
        unix_ms: time by the writer's clock, but not before the values that it had seen.
        count: order of writes within the same millisecond.
        writer: writer id.
        value: the value.
    """

    unix_ms: int
    count: int
    writer: int
    value: object


def root_key(name: str) -> str:
    """Return the key of a root's kind in the root `RESERVED`."""
    return _ROOTS + name


def kinds_of(reserved: Mapping[str, object]) -> dict[str, Kind]:
    """Return the kinds of roots, given the content of the root `RESERVED`."""
    known = {kind.value for kind in Kind}
    return {
        key.removeprefix(_ROOTS): Kind(kind)
        for key, kind in reserved.items()
        if key.startswith(_ROOTS) and isinstance(kind, str) and kind in known
    }


def to_plain(kind: Kind | None, raw: object) -> object:
    """Return a root's raw content as a plain value. Without a known kind, only its values are converted."""
    if not isinstance(raw, Mapping):
        return showable(raw)
    if kind is Kind.COUNTER:
        return showable(counter_value(raw.values()))
    if kind is Kind.SET:
        return set_elements(raw)
    if kind is Kind.REGISTER:
        values = [showable(value) for value in register_values(raw)]
        return {"$values": values} if len(values) > 1 else next(iter(values), None)
    if kind is Kind.BOARD:
        return showable(board_tasks(raw))
    return showable(raw)


def showable(value: object) -> object:
    """Return a value that JSON can represent."""
    if isinstance(value, bytes | bytearray):
        return {"$bytes": base64.b64encode(value).decode()}
    if isinstance(value, float) and not math.isfinite(value):
        return None
    if isinstance(value, Mapping):
        return {str(key): showable(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [showable(item) for item in value]
    return value


def needs_exact_read(value: object) -> bool:
    """Return whether pycrdt's JSON is ambiguous: it has bytes as lists of numbers, and large floats as ints."""
    if isinstance(value, list):
        return all(isinstance(item, int) and 0 <= item <= 255 for item in value) or any(map(needs_exact_read, value))
    if isinstance(value, dict):
        return any(map(needs_exact_read, value.values()))
    return isinstance(value, int) and abs(value) >= 2**53


def counter_value(slots: Iterable[object]) -> int | float:
    """Return the sum of a counter's values. It is exact, so that it does not depend on their order."""
    numbers = [slot for slot in slots if isinstance(slot, int | float) and not isinstance(slot, bool)]
    if any(isinstance(number, float) for number in numbers):
        total = _exact_sum(float(number) for number in numbers if math.isfinite(number))
        return int(total) if total.is_integer() and abs(total) < 2**53 else total
    return sum(numbers)


def element_text(element: object) -> str:
    """Return an element of a set as JSON text. Equal elements have equal texts."""
    return json.dumps(element, ensure_ascii=False, separators=(",", ":"), sort_keys=True, allow_nan=False)


def element_key(element: object, writer: int) -> str:
    """Return the key under which this writer adds an element to a set."""
    return f"{element_text(element)}#{writer}"


def set_texts(keys: Iterable[str]) -> set[str]:
    """Return the JSON texts of the elements in a set with these keys."""
    return {text for text in map(element_of, keys) if text is not None}


def element_of(key: str) -> str | None:
    """Return the JSON text of the element that a key of a set stands for; None if it is no such key."""
    text = key.rpartition("#")[0]
    return text if _is_element(text) else None


def task_of(key: str) -> str:
    """Return the task that a key of a board belongs to."""
    return key.partition("/")[0]


def set_elements(keys: Iterable[str]) -> list[object]:
    """Return the elements of a set with these keys, sorted by their JSON texts."""
    return [json.loads(text) for text in sorted(set_texts(keys))]


def register_slots(raw: Mapping[str, object]) -> list[Slot]:
    """Return the values of a register by writer, latest first: by time, then by writer id."""
    slots = []
    for key, held in raw.items():
        writer = int(key) if key.isascii() and key.isdecimal() else 0
        match held:
            case [int(unix_ms), int(count), value]:
                slots.append(Slot(unix_ms, count, writer, value))
            case _:
                slots.append(Slot(0, 0, writer, held))
    return sorted(slots, key=lambda slot: (slot.unix_ms, slot.count, slot.writer), reverse=True)


def register_keys(raw: Mapping[str, object]) -> list[str]:
    """Return the keys of a register in the order of `register_slots`."""

    def order(key: str) -> tuple[int, int, int]:
        (slot,) = register_slots({key: raw[key]})
        return slot.unix_ms, slot.count, slot.writer

    return sorted(raw, key=order, reverse=True)


def register_values(raw: Mapping[str, object]) -> list[object]:
    """Return the distinct values of a register, latest first."""
    values: list[object] = []
    seen: set[str] = set()
    for slot in register_slots(raw):
        text = element_text(showable(slot.value))
        if text not in seen:
            seen.add(text)
            values.append(slot.value)
    return values


def board_tasks(raw: Mapping[str, object]) -> dict[str, dict[str, object]]:
    """Return the tasks of a board with their fields."""
    tasks: dict[str, dict[str, object]] = {}
    for key in sorted(raw):
        task, _, field = key.partition("/")
        tasks.setdefault(task, {})[field] = raw[key]
    return tasks


def _exact_sum(numbers: Iterable[float]) -> float:
    try:
        return math.fsum(numbers)
    except OverflowError:
        return math.inf


def _is_element(text: str) -> bool:
    try:
        return text[:1] not in ("", "[", "{") and not isinstance(json.loads(text), list | dict)
    except ValueError, RecursionError:
        return False
