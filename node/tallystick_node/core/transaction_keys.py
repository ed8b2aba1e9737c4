"""Idempotency keys of transactions: each log that a transaction appends to remembers the key.

- So a retry is recognized if its parts are in another order, or if some of its logs were deleted.
- The log of the first part remembers the client's key, like the key of an append. The other logs remember the key under
  a name of its own, since their appends and other transactions may use the same key.
- Transactions of version 1 are remembered only by the log of their first part, and recognized only in the same order.
  Until all members have version 2, no log remembers more than that, so nodes of both versions find the same.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

from tallystick_node.core import checks, erased_keys
from tallystick_node.core.hashing import hash_parts
from tallystick_node.core.types import Idempotency

if TYPE_CHECKING:
    from tallystick_node.core.tables import Tables
    from tallystick_node.core.transactions import Transact
    from tallystick_node.core.types import Target


class FirstAttempt(NamedTuple):
    """The first attempt of a transaction.

    Attributes:
        before: position before its first mutation.
        by_name: its parts were applied in the order of their logs' names, else in the order of the request.
    """

    before: int
    by_name: bool


def mutation_offsets(sizes: Sequence[tuple[Target, int]], *, by_name: bool) -> list[int]:
    """Return for each part of a transaction the number of mutations in the parts that are applied before it.

    Args:
        sizes: log and number of mutations of each part.
        by_name: the parts are applied in the order of their logs' names, else in the given order.
    """
    offsets, before = [0] * len(sizes), 0
    for at in sorted(range(len(sizes)), key=lambda at: sizes[at][0]) if by_name else range(len(sizes)):
        offsets[at] = before
        before += sizes[at][1]
    return offsets


def offsets_of(command: Transact, *, by_name: bool) -> list[int]:
    """Return `mutation_offsets` of a transaction's parts."""
    return mutation_offsets([(part.target, len(part.mutations)) for part in command.parts], by_name=by_name)


def keys_of_parts(command: Transact) -> list[Idempotency | None]:
    """Return for each part the key that its log will remember, or None."""
    key = command.idempotency
    if key is None or not command.version:
        return [key, *[None] * (len(command.parts) - 1)]
    shared = Idempotency(_shared_name(command, key.key), command.fingerprint)
    return [Idempotency(key.key, command.fingerprint), *[shared] * (len(command.parts) - 1)]


def find_first_attempt(tables: Tables, command: Transact) -> FirstAttempt | None:
    """Return the first attempt if this is a retry, else None.

    Raises:
        Invalid: `KEY_REUSED`, the key was used for another request.
    """
    key = command.idempotency
    if key is None:
        return None
    shared_name, is_reused = _shared_name(command, key.key), False
    for at, part in enumerate(command.parts):
        log = tables.log(part.target) if part.mutations else None
        if log is None or not log.next_key:
            continue
        own, shared = tables.remembered(log.number, key.key), tables.remembered(log.number, shared_name)
        for known in (own, shared):
            if known is None:
                continue
            by_name = known.fingerprint == command.fingerprint
            if by_name or (at == 0 and known.fingerprint == key.fingerprint):
                offset = offsets_of(command, by_name=by_name)[at]
                return FirstAttempt(known.position - offset - len(part.mutations), by_name)
        is_reused = is_reused or shared is not None or (at == 0 and own is not None)
    if is_reused:
        raise checks.key_reused(key.key)
    return None


def check_not_erased(tables: Tables, command: Transact) -> None:
    """Raise `Invalid` (`KEY_REUSED`) if the transaction would create an erased agent that it had appended to."""
    if command.idempotency is None:
        return
    new = [part.target for part in command.parts if part.mutations and tables.log(part.target) is None]
    keys = (command.idempotency.key, _shared_name(command, command.idempotency.key)) if new else ()
    for target in new:
        for key in keys:
            erased_keys.check(tables, target, key, command.time_unix_ms)


def _shared_name(command: Transact, key: str) -> str:
    """Return the name of a key in the logs of all parts but the first.

    It covers the names of all logs that are appended to, so that only a transaction of the same logs can be refused as
    `KEY_REUSED`. It is longer than a client's key can be.
    """
    logs = sorted(part.target for part in command.parts if part.mutations)
    return f"transaction:{hash_parts(b'', key.encode(), *[name.encode() for log in logs for name in log]).hex()}"
