"""The items of a store as agents: one agent for each item, named by its namespace and key.

Its state is `{"head": ..., "value": ..., "created_us": ...}`. The head has all that listings and sweeps need:

    {"id": [namespace, key], "updated_us": ..., "ttl_us": ..., "expires_us": {version: time}}

Only an item that expires has the last two. `version` is random for each put, so an operation on that path is refused
after another put. A seq could not do this: it begins again when an item is deleted and put again.

An item that was embedded also has `"vectors": {"of_us": ..., "dims": ..., "data": ...}`, with little-endian 32-bit
floats. They count only if `of_us` is the head's `updated_us`, since a put of version 0.2 leaves them in the state.
"""

from __future__ import annotations

import hashlib
import json
import secrets
import time
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, Final, NamedTuple

from tallystick import ops
from tallystick._client import Client
from tallystick._model.json import JSON, decode, dumps, pointer
from tallystick._model.log import Operation, Snapshot
from tallystick._model.names import NAME_CHARS, quote
from tallystick.errors import NotFound, Reason
from tallystick.integrations._stores.values import unpack

HEAD: Final = "/head"
PREFIX_CHARS: Final = 100
"""The longest prefix of a store."""

_MARK: Final = "@_"  # `quote` makes it only at the end of a cut name, which is longer than the readable part
_HASH_CHARS: Final = 32
_VERSION_CHARS: Final = 16
_READABLE_CHARS: Final = NAME_CHARS - len(_MARK) - _HASH_CHARS - 1 - _VERSION_CHARS
_EPOCH: Final = datetime.fromtimestamp(0, UTC)


def now_us() -> int:
    """Return the time of this machine, in microseconds since 1970."""
    return time.time_ns() // 1000


def to_datetime(time_us: int) -> datetime:
    """Convert microseconds since 1970."""
    return _EPOCH + timedelta(microseconds=time_us)


def to_us(moment: datetime) -> int:
    """Do the reverse of `to_datetime`. A time without a zone is in UTC, as those of SQLite's store are."""
    return ((moment if moment.tzinfo else moment.replace(tzinfo=UTC)) - _EPOCH) // timedelta(microseconds=1)


def name_of(prefix: str, namespace: Sequence[str], key: str) -> str:
    """Return the name of an item's agent. The name of no other item begins with it."""
    digest = hashlib.sha256(json.dumps([prefix, list(namespace), key]).encode()).hexdigest()[:_HASH_CHARS]
    return (names_below(prefix, namespace) + quote(key))[:_READABLE_CHARS] + _MARK + digest


def names_below(prefix: str, namespace: Sequence[str]) -> str:
    """Return how the names of all items in and below a namespace begin. Names of others may begin so too."""
    return (prefix + "".join(quote(label) + "/" for label in namespace))[:_READABLE_CHARS]


def stored_head(packed_id: JSON, updated_us: int, time_us: int, ttl_us: int | None) -> JSON:
    """Return the head of an item whose time to live begins at `time_us`."""
    head = {"id": packed_id, "updated_us": updated_us}
    if ttl_us is not None:
        head |= {"ttl_us": ttl_us, "expires_us": {secrets.token_hex(_VERSION_CHARS // 2): time_us + ttl_us}}
    return head


def put_operations(head: JSON, packed_value: JSON, created_us: int) -> list[Operation]:
    """Return the operations that create or replace an item."""
    return [ops.set(HEAD, head), ops.set("/value", packed_value), ops.add("/created_us", created_us)]


def vector_operation(dims: int, packed_data: JSON, time_us: int) -> Operation:
    """Return the operation that replaces the vectors of an item; with 0 dimensions, it removes them."""
    if not dims:
        return ops.merge("", {"vectors": None})
    return ops.set("/vectors", {"of_us": time_us, "dims": dims, "data": packed_data})


class Vectors(NamedTuple):
    """Vectors of length 1 with `dims` numbers each, one after the other."""

    dims: int = 0
    data: bytes = b""


@dataclass(frozen=True, slots=True)
class Expiry:
    """The end of one version of an item, as it was read at `seq` of the agent `name`."""

    name: str
    seq: int
    version: str
    ttl_us: int
    expires_us: int

    @property
    def claim(self) -> str:
        """The name of the agent with which a sweep claims this version."""
        return f"{self.name}/{self.version}"

    def moved_to(self, time_us: int) -> list[Operation]:
        """Return operations that set the end. They are refused unless this version is the current one."""
        path = HEAD + pointer("expires_us", self.version)
        return [ops.delete(path), ops.set(path, time_us)]


@dataclass(frozen=True, slots=True)
class Head:
    """An item without its value."""

    namespace: tuple[str, ...]
    key: str
    updated_us: int
    expiry: Expiry | None

    def is_expired(self, time_us: int) -> bool:
        """Return whether the item has ended at this time."""
        return self.expiry is not None and self.expiry.expires_us <= time_us


async def read_head(client: Client, prefix: str, name: str, seq: int, stored: Any) -> Head | None:
    """Convert a stored head. Return None if the agent is not an item of the store with this prefix."""
    if not isinstance(stored, dict) or "id" not in stored or _MARK not in name:
        return None
    unpacked: Any = await unpack(client, stored["id"])
    namespace, key = unpacked
    if name != name_of(prefix, namespace, key):
        return None
    expiry = None
    for version, expires_us in stored.get("expires_us", {}).items():
        expiry = Expiry(name, seq, version, stored["ttl_us"], expires_us)
    return Head(tuple(namespace), key, stored["updated_us"], expiry)


@dataclass(frozen=True, slots=True)
class Record:
    """An item. `packed` is the JSON text of its packed value, so that each reader gets objects of its own."""

    head: Head
    created_us: int
    packed: bytes
    vectors: Vectors

    @property
    def order(self) -> tuple[int, tuple[str, ...], str]:
        """Sorts the last written item first."""
        return -self.head.updated_us, self.head.namespace, self.head.key

    @property
    def stored(self) -> JSON:
        """The value, for `unpack`."""
        return decode(self.packed)

    def fields(self, value: Any) -> dict[str, Any]:
        """Return the arguments of LangGraph's `Item`."""
        return {
            "namespace": self.head.namespace,
            "key": self.head.key,
            "value": value,
            "created_at": to_datetime(min(self.created_us, self.head.updated_us)),
            "updated_at": to_datetime(self.head.updated_us),
        }


async def record_of(client: Client, prefix: str, name: str, seq: int, state: Any) -> Record | None:
    """Convert the state of an agent. Return None if it is not an item of the store with this prefix."""
    head = await read_head(client, prefix, name, seq, state.get("head") if isinstance(state, dict) else None)
    if head is None:
        return None
    vectors = Vectors()
    if (stored := state.get("vectors")) and stored["of_us"] == head.updated_us:
        data: Any = await unpack(client, stored["data"])
        vectors = Vectors(stored["dims"], data)
    # orjson's result may hold a buffer of several times its length, which the cache would not count.
    return Record(head, state["created_us"], bytes(memoryview(dumps(state["value"]))), vectors)


async def read_record(client: Client, prefix: str, name: str) -> tuple[Snapshot | None, Record | None]:
    """Read an agent, and return it with its item. Either may be missing."""
    try:
        snapshot = await client.agent(name).read()
    except NotFound as error:
        if error.reason is not Reason.AGENT_NOT_FOUND:
            raise
        return None, None
    return snapshot, await record_of(client, prefix, name, snapshot.seq, snapshot.state)
