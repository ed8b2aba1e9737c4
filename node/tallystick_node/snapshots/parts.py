"""Encode a snapshot as parts of a stream, and check received parts. No I/O.

The stream is one head (index, term, size, and the key of an encrypted file), then non-empty data parts of exactly that
size, then one end with the SHA-256 of the data. Any other stream is refused. The size is checked before anything is
written.
"""

from __future__ import annotations

import hashlib

from google.protobuf.message import DecodeError

from tallystick._common.encryption.keys import KEY_BYTES
from tallystick._generated.peer_pb2 import SnapshotEnd, SnapshotHead, SnapshotPart
from tallystick_node.storage.encryption.data_keys import SALT_BYTES, FileKey


class BadPartError(Exception):
    """The peer sent an invalid part, or a snapshot that cannot be used."""


class PartEncoder:
    """Encodes the parts of one snapshot, and hashes its data."""

    def __init__(self) -> None:
        self._sum = hashlib.sha256()

    def head(self, index: int, term: int, size_bytes: int, key: FileKey | None) -> bytes:
        """Return the first part."""
        head = SnapshotHead(index=index, term=term, size_bytes=size_bytes)
        if key is not None:
            head.key, head.salt = key.key, key.salt
        return SnapshotPart(head=head).SerializeToString()

    def data(self, data: bytes) -> bytes:
        """Return a part with data."""
        self._sum.update(data)
        return SnapshotPart(data=data).SerializeToString()

    def end(self) -> bytes:
        """Return the last part."""
        return SnapshotPart(end=SnapshotEnd(sha256=self._sum.digest())).SerializeToString()


class PartDecoder:
    """Checks the received parts of one snapshot.

    Attributes:
        head: the header, or None before it was received. It may contain a key, so it must not be logged.
        key: the key of the file, or None if it is plain.
        received_bytes: size of the data so far.
        is_whole: everything was received and is valid.

    Args:
        reach_index: index that the snapshot must include.
        max_bytes: free space; a larger snapshot is refused.
        reads_encrypted: the request allowed an encrypted snapshot.
        will_encrypt: this node encrypts its state. A snapshot that is converted needs its space twice.
    """

    def __init__(self, reach_index: int, max_bytes: int, *, reads_encrypted: bool, will_encrypt: bool) -> None:
        self._reach_index = reach_index
        self._max_bytes = max_bytes
        self._reads_encrypted = reads_encrypted
        self._will_encrypt = will_encrypt
        self._sum = hashlib.sha256()
        self.head: SnapshotHead | None = None
        self.key: FileKey | None = None
        self.received_bytes = 0
        self.is_whole = False

    def take(self, part_data: bytes) -> bytes:
        """Check the next part, and return its data, which is empty for the head and the end.

        Raises:
            BadPartError: the snapshot cannot be used.
        """
        try:
            part = SnapshotPart.FromString(part_data)
        except DecodeError as error:
            raise BadPartError("not a part of a copy of the state") from error
        if self.is_whole:
            raise BadPartError("data follows the end")
        kind = part.WhichOneof("part")
        if self.head is None:
            if kind != "head":
                raise BadPartError("the first part is not the header")
            self._check_head(part.head)
            return b""
        if kind == "data":
            self._add(part.data, self.head)
            return part.data
        if kind == "end":
            self._finish(part.end, self.head)
            return b""
        raise BadPartError(
            "it has two headers" if kind == "head" else "it has a part of a kind that this version does not know"
        )

    def _check_head(self, head: SnapshotHead) -> None:
        if head.index < self._reach_index:
            raise BadPartError(f"it ends at entry {head.index}, but {self._reach_index} is required")
        if head.size_bytes > self._max_bytes:
            raise BadPartError(f"it has {head.size_bytes} bytes, but only {self._max_bytes} are free")
        if head.key or head.salt:
            if not self._reads_encrypted:
                raise BadPartError("it is encrypted, although a plain one was requested")
            if (len(head.key), len(head.salt)) != (KEY_BYTES, SALT_BYTES):
                raise BadPartError("its key is incomplete")
            self.key = FileKey(head.salt, head.key)
        if (self.key is not None or self._will_encrypt) and 2 * head.size_bytes > self._max_bytes:
            raise BadPartError(
                f"it has {head.size_bytes} bytes and needs as many to be converted, but only {self._max_bytes} are free"
            )
        self.head = head

    def _add(self, data: bytes, head: SnapshotHead) -> None:
        if not data:
            raise BadPartError("an empty part")
        self.received_bytes += len(data)
        if self.received_bytes > head.size_bytes:
            raise BadPartError(f"it has more than the {head.size_bytes} bytes that were announced")
        self._sum.update(data)

    def _finish(self, end: SnapshotEnd, head: SnapshotHead) -> None:
        if self.received_bytes != head.size_bytes:
            raise BadPartError(f"it ended after {self.received_bytes} of {head.size_bytes} bytes")
        if end.sha256 != self._sum.digest():
            raise BadPartError("its content does not match its SHA-256")
        self.is_whole = True
