"""Read an export and verify its hash chain.

Everything is verified: any difference from `export_format` raises `Corrupt` with the line number.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
from collections.abc import Iterable, Iterator
from typing import Final

import orjson
from google.protobuf.message import DecodeError

from tallystick._model import convert
from tallystick._model.json import JSON
from tallystick._model.log import DecidedMutation, Revision
from tallystick.errors import Corrupt, Reason
from tallystick.history.export_format import (
    BASED_VERSION,
    FORMAT,
    LINE_BYTES,
    SIGNED,
    STATE_PIECES,
    VERSION,
    ExportedBase,
    ExportedCheckpoint,
    ExportEnd,
    Signature,
)
from tallystick.history.hash_chain import Chain
from tallystick.v1 import state_pb2

_END: Final = frozenset({"mutations", "checkpoints", "hash", "sha256"})
_BASE: Final = frozenset({"seq", "hash", "state_digest", "state_pieces"})
_SIGNATURE: Final = frozenset({"public_key", "signature"})


class ExportReader:
    """Reads an export and verifies its hash chain: iterate over it, then read `end`.

    Raises, while it is iterated over:
        Corrupt: the file was changed or is incomplete; `metadata["line"]` is the line.

    Attributes:
        head: namespace, agent and branch of the log, and the seq of its last mutation in this export.
        base_seq, base_hash: seq and hash after which it begins; 0 and b"" for a complete log.
        end: the data of the last line, once it was read.
    """

    def __init__(self, lines: Iterable[bytes]) -> None:
        self._lines = iter(lines)
        self._running = hashlib.sha256()
        self._number = 0
        self._checkpoints = self._mutations = 0
        self.end: ExportEnd | None = None
        self.head = self._next()
        if self.head.get("format") != FORMAT or self.head.get("version") not in (VERSION, BASED_VERSION):
            raise self._bad(f"not an export of format {FORMAT}, version {VERSION} or {BASED_VERSION}")
        base = self.head.get("base")
        if isinstance(base, dict) is not (self.head["version"] == BASED_VERSION):
            raise self._bad("the base is missing or unexpected")
        self._based = base if isinstance(base, dict) else None
        self.base_seq = self._number_of(self._based, "seq") if self._based else 0
        self.base_hash = self._hex(self._based, "hash") if self._based else b""
        self._chain = Chain(seq=self.base_seq, head=self.base_hash)

    def __iter__(self) -> Iterator[DecidedMutation | ExportedCheckpoint | ExportedBase]:
        if self._based is not None:
            yield self._base(self._based)
        while self.end is None:
            before = self._running.digest()
            record = self._next()
            if isinstance(end := record.get("end"), dict):
                self.end = self._checked_end(end, before)
            elif isinstance(checkpoint := record.get("checkpoint"), dict):
                yield self._checkpoint(checkpoint)
            else:
                yield self._mutation(record)
        if next(self._lines, None) is not None:
            raise self._bad("data follows the end record")

    def _next(self) -> dict[str, JSON]:
        self._number += 1
        line = next(self._lines, b"")
        if not line.endswith(b"\n") or len(line) > LINE_BYTES:
            raise self._bad("the file is incomplete" if not line else "not a line of an export")
        if line.endswith(b"\r\n"):  # as some programs write it on Windows; the content has none of these characters
            line = line[:-2] + b"\n"
        self._running.update(line)
        try:
            record: JSON = orjson.loads(line)
        except orjson.JSONDecodeError as error:
            raise self._bad("not JSON") from error
        if not isinstance(record, dict):
            raise self._bad("not an object")
        return record

    def _base(self, fields: dict[str, JSON]) -> ExportedBase:
        """Read the state at the base from the lines after the head."""
        pieces = self._number_of(fields, "state_pieces")
        if not 1 <= pieces <= STATE_PIECES or fields.keys() != _BASE:
            raise self._bad("the base has missing or unknown fields")
        state = b"".join(self._base64(self._next(), "state") for _ in range(pieces))
        if hashlib.sha256(state).digest() != self._hex(fields, "state_digest"):
            raise self._bad("the state does not match the hash in the header")
        return ExportedBase(self.base_seq, self.base_hash, state)

    def _mutation(self, record: dict[str, JSON]) -> DecidedMutation:
        raw = self._base64(record, "mutation")
        try:
            message = state_pb2.Mutation.FromString(raw)
            inner = convert.mutation(message)
        except DecodeError as error:
            raise self._bad("not a mutation") from error
        decided = DecidedMutation(
            seq=self._number_of(record, "seq"),
            mutation=inner,
            actor=self._text(record, "actor"),
            time_unix_ms=self._number_of(record, "time_unix_ms"),
            hash=self._hex(record, "hash"),
            revision=Revision(0, 0),
            raw=raw,
            append_index=message.append_index,
        )
        try:
            self._chain.follow(decided)
        except Corrupt as error:
            raise self._bad(error.message) from error
        self._mutations += 1
        return decided

    def _checkpoint(self, record: dict[str, JSON]) -> ExportedCheckpoint:
        self._checkpoints += 1
        found = ExportedCheckpoint(
            name=self._text(record, "name"),
            seq=self._number_of(record, "seq"),
            state_digest=self._hex(record, "state_digest"),
            hash=self._hex(record, "hash"),
        )
        if (found.seq, found.hash) != (self._chain.seq, self._chain.head):
            raise self._bad(f"the checkpoint {found.name!r} is at the wrong place in the log")
        return found

    def _checked_end(self, record: dict[str, JSON], digest: bytes) -> ExportEnd:
        signature = None
        if record.keys() not in (_END, _END | _SIGNATURE):
            raise self._bad("the end record has missing or unknown fields")
        if "signature" in record:
            signature = Signature(self._base64(record, "public_key"), self._base64(record, "signature"))
        end = ExportEnd(
            mutations=self._number_of(record, "mutations"),
            checkpoints=self._number_of(record, "checkpoints"),
            hash=self._hex(record, "hash"),
            message=SIGNED + digest,
            signature=signature,
        )
        if self._hex(record, "sha256") != digest:
            raise self._bad("the content does not match its checksum")
        fields = (end.mutations, end.checkpoints, end.hash, self.head.get("head_seq"))
        if fields != (self._mutations, self._checkpoints, self._chain.head, self._chain.seq):
            raise self._bad("the log ends at another seq than the end record says")
        return end

    def _number_of(self, record: dict[str, JSON], name: str) -> int:
        value = record.get(name)
        if type(value) is not int or not 0 <= value < 2**64:
            raise self._bad(f"{name} is not a number")
        return value

    def _text(self, record: dict[str, JSON], name: str) -> str:
        value = record.get(name)
        if not isinstance(value, str):
            raise self._bad(f"{name} is not text")
        return value

    def _hex(self, record: dict[str, JSON], name: str) -> bytes:
        text = self._text(record, name)
        try:
            value = bytes.fromhex(text)
        except ValueError:
            value = b""
        if value.hex() != text:
            raise self._bad(f"{name} is not hexadecimal")
        return value

    def _base64(self, record: dict[str, JSON], name: str) -> bytes:
        text = self._text(record, name)
        try:
            value = base64.b64decode(text, validate=True)
        except binascii.Error, ValueError:
            value = b""
        if base64.b64encode(value).decode() != text:
            raise self._bad(f"{name} is not base64")
        return value

    def _bad(self, why: str) -> Corrupt:
        return Corrupt(f"line {self._number}: {why}", reason=Reason.CORRUPT, metadata={"line": str(self._number)})
