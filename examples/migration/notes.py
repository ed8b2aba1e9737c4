"""Records that an agent keeps outside the store, to verify the store against afterwards.

Each agent process writes two JSON Lines files, and syncs every line:

    ledger   each acknowledged append or checkpoint, with seq, hash and revision
    work     each action on a batch: `started`, `copied` or `found` (already in the target)

`at_s` is the machine's monotonic clock, which all its processes share.
"""

import json
import os
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from types import TracebackType
from typing import Final, Self

STARTED: Final = "started"
COPIED: Final = "copied"
FOUND: Final = "found"


@dataclass(frozen=True, slots=True)
class Ack:
    """An acknowledgement: an append (`checkpoint` is "") or a checkpoint; `hash` and `revision` as text."""

    seq: int
    hash: str
    revision: str
    checkpoint: str
    at_s: float


@dataclass(frozen=True, slots=True)
class Work:
    """An action of process `pid` on a batch."""

    did: str
    batch: int
    pid: int
    at_s: float


class Notes:
    """The two files of this process, named after `actor`."""

    def __init__(self, folder: Path, actor: str) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._ledger = (folder / f"{actor}.ledger.jsonl").open("ab")
        self._work = (folder / f"{actor}.work.jsonl").open("ab")

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._ledger.close()
        self._work.close()

    def acknowledged(self, seq: int, digest: bytes, revision: str, checkpoint: str = "") -> None:
        """Record an acknowledgement durably."""
        ack = Ack(seq, digest.hex(), revision, checkpoint, time.monotonic())
        _write(self._ledger.fileno(), asdict(ack))

    def worked(self, did: str, batch: int) -> None:
        """Record an action on a batch durably."""
        _write(self._work.fileno(), asdict(Work(did, batch, os.getpid(), time.monotonic())))


def read_ledger(folder: Path) -> list[Ack]:
    """Return the acknowledgements of all agents, sorted by time."""
    acks = [Ack(**json.loads(line)) for path in folder.glob("*.ledger.jsonl") for line in _lines(path)]
    return sorted(acks, key=lambda ack: ack.at_s)


def read_work(folder: Path) -> list[Work]:
    """Return the actions of all agents, sorted by time."""
    work = [Work(**json.loads(line)) for path in folder.glob("*.work.jsonl") for line in _lines(path)]
    return sorted(work, key=lambda one: one.at_s)


def _write(descriptor: int, note: dict[str, object]) -> None:
    os.write(descriptor, json.dumps(note).encode() + b"\n")
    os.fsync(descriptor)


def _lines(path: Path) -> list[str]:
    """Return the complete lines. A killed process may have left a partial last line."""
    return path.read_text().split("\n")[:-1]
