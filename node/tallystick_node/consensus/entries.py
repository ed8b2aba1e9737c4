"""Encode and decode log entries: commands with the ids of their proposals, or the members of the cluster.

The first byte is the kind; kinds below 16 are pysyncobj's. A `tallystick.log.v1.Entry` follows. An unknown kind or
format stops the node, since skipping the entry would make replicas differ.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from google.protobuf.message import DecodeError
from msgspec import Struct

from tallystick._generated import log_pb2
from tallystick_node.consensus.members import Members, from_proto

ENTRY_FORMAT: Final = 1
MEMBERS_FORMAT: Final = 2
"""Format of entries with members. Versions that do not know it must not read them as empty entries."""

_COMMANDS: Final = b"\x00"
"""REGULAR in pysyncobj."""
_NO_OP: Final = b"\x01"
"""NO_OP in pysyncobj: a new leader starts its term with one."""
_MEMBERS: Final = b"\x10"


class UnreadableEntryError(Exception):
    """An entry is damaged or of a newer version, so the node cannot apply it."""


class DecodedEntry(Struct, frozen=True):
    """Content of an entry.

    Attributes:
        proposals: pairs (id, command) in order. An empty command changes nothing.
        members: the members from this entry on, or None if it does not change them.
    """

    proposals: tuple[tuple[bytes, bytes], ...] = ()
    members: Members | None = None


def encode_commands(proposals: Iterable[tuple[bytes, bytes]]) -> bytes:
    """Encode an entry of (id, command) pairs."""
    entry = log_pb2.Entry(format=ENTRY_FORMAT)
    for proposal_id, command in proposals:
        entry.proposals.add(id=proposal_id, command=command)
    return _COMMANDS + entry.SerializeToString()


def encode_members_entry(proposal_id: bytes, members: Members) -> bytes:
    """Encode an entry that sets the members."""
    entry = log_pb2.Entry(
        format=MEMBERS_FORMAT, proposals=[log_pb2.Proposal(id=proposal_id)], members=members.to_proto()
    )
    return _MEMBERS + entry.SerializeToString()


def is_members_entry(data: bytes) -> bool:
    """Return whether an entry sets the members."""
    return data[:1] == _MEMBERS


def is_no_op(data: bytes) -> bool:
    """Return whether an entry only starts the term of a leader."""
    return data == _NO_OP


def decode_entry(data: bytes) -> DecodedEntry:
    """Decode an entry.

    Raises:
        UnreadableEntryError: a newer node wrote it, or it is damaged.
    """
    kind = data[:1]
    if kind == _NO_OP:
        return DecodedEntry()
    if kind not in (_COMMANDS, _MEMBERS):
        raise UnreadableEntryError(f"log entry of unknown kind {kind.hex() or 'none'}: upgrade this node")
    try:
        entry = log_pb2.Entry.FromString(data[1:])
    except DecodeError as error:
        raise UnreadableEntryError(f"cannot decode a log entry: {error}") from error
    expected = ENTRY_FORMAT if kind == _COMMANDS else MEMBERS_FORMAT
    if entry.format != expected:
        raise UnreadableEntryError(f"a log entry has format {entry.format}, but this node reads {expected}: upgrade it")
    proposals = tuple([(proposal.id, proposal.command) for proposal in entry.proposals])
    return DecodedEntry(proposals, from_proto(entry.members) if kind == _MEMBERS else None)
