"""A history of requests and responses, which the checkers test.

- An operation is one request of a process, including retries with the same idempotency key.
- `ok`: the operation was applied, with this result. `failed`: it was not applied. `undecided`: it may have been
  applied, or may still be. A request without a response is undecided.
- Times come from one monotonic clock, in seconds or in steps of a simulation. If one operation returns at the same time
  at which another one starts, they overlap.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator
from dataclasses import asdict, dataclass, fields, replace
from itertools import chain
from operator import attrgetter
from pathlib import Path
from typing import Final, Literal, TypeAlias, cast, get_args, overload

type JSON = dict[str, JSON] | list[JSON] | str | int | float | bool | None
Kind: TypeAlias = Literal["read", "write", "cas", "increment", "append"]
Outcome: TypeAlias = Literal["ok", "failed", "undecided"]
Consistency: TypeAlias = Literal["linearizable", "session", "local"]

MAX_OPERATIONS: Final = 10_000_000
"""Maximum number of operations in a history."""
MAX_LINE: Final = 16 * 1024 * 1024
"""Maximum length of a line in a stored history, in characters."""

_HEAD: Final = {"format": "tallystick-history", "version": 1}


@dataclass(frozen=True, slots=True, kw_only=True)
class Operation:
    """A request and its result.

    Attributes:
        process: name of the client. A client that waits for each response before the next request has a session.
        key: what the operation is about, such as an agent or a path in its state. Keys are independent of each other.
        kind: `read`; `write` (argument: the value; null for a deletion); `cas` (argument: [expected, new], result:
            whether it was applied); `increment` (argument: the amount, result: the sum, or null if unknown); `append`
            (argument: the element, result: the new length, or null if unknown).
        argument, result: JSON values; the result is null unless the outcome is `ok`.
        invoked_s, returned_s: times of request and response; None: no response.
        outcome: `ok`, `failed` (not applied) or `undecided`.
        revision: of a write: its revision; of a read: the revision that the node had applied; None if unknown.
        consistency: requested consistency of a read.
    """

    process: str
    key: str
    kind: Kind
    argument: JSON = None
    result: JSON = None
    invoked_s: float
    returned_s: float | None = None
    outcome: Outcome = "undecided"
    revision: int | None = None
    consistency: Consistency = "linearizable"

    def __post_init__(self) -> None:
        if self.outcome == "undecided":
            if self.result is not None:
                raise ValueError(f"an operation without an answer has no result: {self}")
        elif self.returned_s is None:
            raise ValueError(f"an operation that was never answered must be undecided: {self}")
        if self.returned_s is not None and not self.returned_s >= self.invoked_s:
            raise ValueError(f"the answer is earlier than the request: {self}")
        if self.consistency != "linearizable" and self.kind != "read":
            raise ValueError(f"only reads have a consistency: {self}")

    @property
    def changes(self) -> bool:
        """Whether the operation may have changed something: it is no read and no refused compare-and-set."""
        return self.kind != "read" and not (self.kind == "cas" and self.result is False)

    def __str__(self) -> str:
        returned = "..." if self.returned_s is None else f"{self.returned_s:.6g}"
        words = [f"[{self.invoked_s:.6g} .. {returned}]", self.process, self.kind, repr(self.key)]
        if self.kind != "read":
            words.append(short(self.argument))
        words.append(f"-> {short(self.result)}" if self.outcome == "ok" else f"({self.outcome})")
        if self.revision is not None:
            words.append(f"@{self.revision}")
        return " ".join(words)


class Call:
    """A request without a response yet. Call one of the methods once; until then the operation is undecided."""

    def __init__(self, operations: list[Operation], index: int) -> None:
        self._operations = operations
        self._index = index

    def ok(self, *, at_s: float, result: JSON = None, revision: int | None = None) -> None:
        """Record a successful response."""
        self._end(at_s, "ok", result, revision)

    def failed(self, *, at_s: float) -> None:
        """Record that the operation was not applied, and never will be."""
        self._end(at_s, "failed", None, None)

    def undecided(self, *, at_s: float) -> None:
        """Record that the outcome is unknown."""
        self._end(at_s, "undecided", None, None)

    def resume(self, process: str | None = None) -> None:
        """Take back the response, since the request is sent again with its idempotency key, perhaps by `process`."""
        begun = self._operations[self._index]
        self._operations[self._index] = replace(
            begun, process=process or begun.process, returned_s=None, outcome="undecided", result=None, revision=None
        )

    def _end(self, at_s: float, outcome: Outcome, result: JSON, revision: int | None) -> None:
        begun = self._operations[self._index]
        if begun.returned_s is not None:
            raise ValueError(f"a second answer to {begun}")
        self._operations[self._index] = replace(
            begun, returned_s=at_s, outcome=outcome, result=result, revision=revision
        )


class History:
    """Operations in the order in which they started. Not thread-safe."""

    def __init__(self, operations: Iterable[Operation] = ()) -> None:
        self._operations: list[Operation] = []
        for operation in operations:
            self.append(operation)

    def begin(
        self,
        process: str,
        key: str,
        kind: Kind,
        argument: JSON = None,
        *,
        at_s: float,
        consistency: Consistency = "linearizable",
    ) -> Call:
        """Record a request. Record the response with the returned `Call`."""
        self.append(
            Operation(process=process, key=key, kind=kind, argument=argument, invoked_s=at_s, consistency=consistency)
        )
        return Call(self._operations, len(self._operations) - 1)

    def append(self, operation: Operation) -> None:
        """Add an operation.

        Raises:
            ValueError: there are `MAX_OPERATIONS` already.
        """
        if len(self._operations) >= MAX_OPERATIONS:
            raise ValueError(f"a history has at most {MAX_OPERATIONS} operations")
        self._operations.append(operation)

    def select(self, wanted: Callable[[Operation], bool]) -> History:
        """Return a history of the operations for which `wanted` is true, such as those of keys with the same model."""
        return History(filter(wanted, self._operations))

    def save(self, path: str | Path) -> None:
        """Write the history as JSON lines: a header, then one operation a line.

        Raises:
            OSError: the file cannot be written.
            ValueError: a value is not JSON (NaN, infinity).
        """
        with Path(path).open("w", encoding="utf-8") as file:
            for line in (_HEAD, *map(asdict, self._operations)):
                file.write(json.dumps(line, allow_nan=False, separators=(",", ":")) + "\n")

    @classmethod
    def load(cls, path: str | Path) -> History:
        """Read a history from a file of `save`.

        Raises:
            OSError: the file cannot be read.
            ValueError: the file is not a history; the message names the line.
        """
        history = cls()
        with Path(path).open(encoding="utf-8") as file:
            lines = chain([file.readline(MAX_LINE)], iter(lambda: file.readline(MAX_LINE), ""))
            for number, line in enumerate(lines, start=1):
                try:
                    read = json.loads(line, parse_constant=_no_constant)
                    if number == 1:
                        _check_head(read)
                    else:
                        history.append(_parse(read))
                except (ValueError, RecursionError) as error:
                    raise ValueError(f"{path}, line {number}: {error}") from error
        return history

    def __len__(self) -> int:
        return len(self._operations)

    def __iter__(self) -> Iterator[Operation]:
        return iter(self._operations)

    @overload
    def __getitem__(self, index: int) -> Operation: ...
    @overload
    def __getitem__(self, index: slice) -> list[Operation]: ...
    def __getitem__(self, index: int | slice) -> Operation | list[Operation]:
        return self._operations[index]


def highest_before(earlier: Iterable[Operation], later: Iterable[Operation]) -> Iterator[tuple[Operation, Operation]]:
    """Pair each of `later` with the highest revision in `earlier` that had returned before it started.

    Operations of `later` without an earlier one are left out. Takes O(n log n).
    """
    returned = sorted(
        (op for op in earlier if op.outcome == "ok" and op.revision is not None), key=attrgetter("returned_s")
    )
    highest, highest_revision, count = None, -1, 0
    for operation in sorted(later, key=attrgetter("invoked_s")):
        while count < len(returned) and cast("float", returned[count].returned_s) < operation.invoked_s:
            revision = cast("int", returned[count].revision)
            if revision > highest_revision:
                highest, highest_revision = returned[count], revision
            count += 1
        if highest is not None:
            yield operation, highest


_FIELDS: Final = frozenset(field.name for field in fields(Operation))
_WORDS: Final = {"kind": get_args(Kind), "outcome": get_args(Outcome), "consistency": get_args(Consistency)}


def _check_head(read: object) -> None:
    if read != _HEAD:
        raise ValueError(f"the header is not {_HEAD}")


def _parse(read: object) -> Operation:
    """Return the operation of a line, after validation."""
    if not isinstance(read, dict) or not read.keys() <= _FIELDS:
        raise ValueError(f"not an operation: {short(cast('JSON', read))}")
    for name, words in _WORDS.items():
        if name in read and read[name] not in words:
            raise ValueError(f"{name} must be one of {', '.join(words)}")
    for name, types in (
        ("process", str),
        ("key", str),
        ("invoked_s", int | float),
        ("returned_s", int | float | None),
        ("revision", int | None),
    ):
        if name in read and (not isinstance(read[name], types) or isinstance(read[name], bool)):
            raise ValueError(f"{name} has the wrong type")
    try:
        return Operation(**read)
    except TypeError as error:
        raise ValueError(str(error)) from error


def _no_constant(name: str) -> JSON:
    raise ValueError(f"{name} is not JSON")


def short(value: JSON) -> str:
    text = json.dumps(value, ensure_ascii=False, sort_keys=True)
    return text if len(text) <= 60 else text[:57] + "..."
