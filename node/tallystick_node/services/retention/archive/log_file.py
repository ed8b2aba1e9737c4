"""Archive file with consecutive mutations of one log, in the export format compressed with gzip.

The client defines the format in `tallystick.history.export_format`, and `tallystick verify export` checks these files.
This writer deliberately shares no code with it.

- The same part of a log gives the same data and name on every node.
- The name contains the hash of the last mutation, so that an agent created under the name of a deleted one does not
  overwrite its files.
"""

from __future__ import annotations

import base64
import gzip
import hashlib
from collections.abc import Iterator, Sequence
from typing import Final
from urllib.parse import quote

import orjson
from msgspec import Struct

from tallystick_node.core.json_values import JsonValue, load_json
from tallystick_node.core.logs import CheckpointEvent, MutationEvent
from tallystick_node.core.types import Target

SUFFIX: Final = ".jsonl.gz"

_STATE_PIECE_BYTES: Final = 1024 * 1024
_PART_CHARS: Final = 200
_LEVEL: Final = 6


class ArchivePart(Struct, frozen=True):
    """Content of an archive file.

    Attributes:
        base_seq, base_hash: mutation before the first one; 0 and b"" at the start of the log.
        state: state after that mutation, as canonical JSON.
        mutations: at least one, without gaps.
        checkpoints: checkpoints from `base_seq` to the last mutation, oldest first.
    """

    target: Target
    base_seq: int
    base_hash: bytes
    state: bytes
    mutations: Sequence[MutationEvent]
    checkpoints: Sequence[CheckpointEvent]

    @property
    def last(self) -> MutationEvent:
        """The last mutation."""
        return self.mutations[-1]

    @property
    def name(self) -> str:
        """Path of the file: folders for namespace, agent and branch, then first seq, last seq and start of the hash."""
        folders = "/".join(map(path_part, self.target))
        last = self.last
        return f"{folders}/{self.base_seq + 1:020d}-{last.seq:020d}-{last.hash.hex()[:16]}{SUFFIX}"


def compress_part(part: ArchivePart) -> bytes:
    """Return the content of the file."""
    return gzip.compress(b"".join(lines(part)), compresslevel=_LEVEL, mtime=0)


def lines(part: ArchivePart) -> Iterator[bytes]:
    """Yield the lines of the file before compression."""
    running = hashlib.sha256()
    for record in _records(part):
        line = _line(record)
        running.update(line)
        yield line
    end: dict[str, JsonValue] = {
        "mutations": len(part.mutations),
        "checkpoints": len(part.checkpoints),
        "hash": part.last.hash.hex(),
        "sha256": running.hexdigest(),
    }
    yield _line({"end": end})


def _records(part: ArchivePart) -> Iterator[dict[str, JsonValue]]:
    pieces = [part.state[at : at + _STATE_PIECE_BYTES] for at in range(0, len(part.state), _STATE_PIECE_BYTES)]
    if part.base_seq == 0:
        pieces = []
    yield _head(part, len(pieces))
    for piece in pieces:
        yield {"state": base64.b64encode(piece).decode()}
    taken = iter(part.checkpoints)
    checkpoint = next(taken, None)
    while checkpoint is not None and checkpoint.seq <= part.base_seq:
        yield {"checkpoint": _checkpoint(checkpoint)}
        checkpoint = next(taken, None)
    for mutation in part.mutations:
        yield _mutation(mutation)
        while checkpoint is not None and checkpoint.seq <= mutation.seq:
            yield {"checkpoint": _checkpoint(checkpoint)}
            checkpoint = next(taken, None)


def _head(part: ArchivePart, pieces: int) -> dict[str, JsonValue]:
    namespace, agent, branch = part.target
    head: dict[str, JsonValue] = {
        "format": "tallystick-export",
        "version": 2 if part.base_seq else 1,
        "namespace": namespace,
        "agent": agent,
        "branch": branch,
        "head_seq": part.last.seq,
    }
    if part.base_seq:
        head["base"] = {
            "seq": part.base_seq,
            "hash": part.base_hash.hex(),
            "state_digest": hashlib.sha256(part.state).hexdigest(),
            "state_pieces": pieces,
        }
    return head


def _mutation(decided: MutationEvent) -> dict[str, JsonValue]:
    return {
        "seq": decided.seq,
        "time_unix_ms": decided.time_unix_ms,
        "actor": decided.actor,
        "hash": decided.hash.hex(),
        "mutation": base64.b64encode(decided.raw).decode(),
    }


def _checkpoint(taken: CheckpointEvent) -> dict[str, JsonValue]:
    return {
        "name": taken.name,
        "seq": taken.seq,
        "step": taken.step,
        "metadata": load_json(taken.metadata) if taken.metadata else {},
        "pending_calls": load_json(taken.pending_calls) if taken.pending_calls else [],
        "state_digest": taken.state_digest.hex(),
        "hash": taken.hash.hex(),
        "actor": taken.actor,
        "time_unix_ms": taken.time_unix_ms,
    }


def _line(record: dict[str, JsonValue]) -> bytes:
    return orjson.dumps(record, option=orjson.OPT_APPEND_NEWLINE)


def path_part(name: str) -> str:
    """Return a name as a safe path component of limited length, different for each name."""
    part = quote(name, safe=":@")
    if len(part) <= _PART_CHARS:
        return part
    return f"{part[: _PART_CHARS - 17]}~{hashlib.sha256(name.encode()).hexdigest()[:16]}"
