"""The items of a store as agents: one agent for each item, named by its namespace and key.

Its state is `{"head": ..., "value": ..., "created_us": ...}`. The head has all that listings and sweeps need:

    {"id": [namespace, key], "updated_us": ..., "ttl_us": ..., "expires_us": {version: time}}

Only an item that expires has the last two. `version` is random for each put, so an operation on that path is refused
after another put. A seq could not do this: it begins again when an item is deleted and put again.
"""

from __future__ import annotations

import hashlib
import json
import secrets
import time
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from tallystick import ops
from tallystick._client import Client
from tallystick._model.json import JSON, pointer
from tallystick._model.log import Operation
from tallystick._model.names import NAME_CHARS, quote
from tallystick.integrations._values import unpack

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


def name_of(prefix: str, namespace: Sequence[str], key: str) -> str:
    """Return the name of an item's agent. The name of no other item begins with it."""
    digest = hashlib.sha256(json.dumps([prefix, list(namespace), key]).encode()).hexdigest()[:_HASH_CHARS]
    return (names_below(prefix, namespace) + quote(key))[:_READABLE_CHARS] + _MARK + digest


def names_below(prefix: str, namespace: Sequence[str]) -> str:
    """Return how the names of all items in and below a namespace begin. Names of others may begin so too."""
    return (prefix + "".join(quote(label) + "/" for label in namespace))[:_READABLE_CHARS]


def put_operations(packed_id: JSON, packed_value: JSON, time_us: int, ttl_us: int | None) -> list[Operation]:
    """Return the operations that create or replace an item."""
    head = {"id": packed_id, "updated_us": time_us}
    if ttl_us is not None:
        head |= {"ttl_us": ttl_us, "expires_us": {secrets.token_hex(_VERSION_CHARS // 2): time_us + ttl_us}}
    return [ops.set(HEAD, head), ops.set("/value", packed_value), ops.add("/created_us", time_us)]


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
