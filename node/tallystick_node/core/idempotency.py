"""Recognize retries by their idempotency keys, so that a request is applied once.

- A log remembers the keys of its newest writes. Those of transactions are in `transactions.py`.
- A key that a caller has chosen is also kept under a name with its day, until the log's time is two days further.
- The key of a deletion is stored with the deletion, since its log is gone.
- A receipt is a key that the cluster stores, for a command after which no log may be left to hold one. Its name covers
  what the request names, so the same key may be used for other agents.
- The keys of an erased agent keep a delayed attempt of an earlier write from creating the agent again. Only their
  hashes are kept, and not the fingerprints, which are made from the data.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from tallystick.errors import Invalid, Reason
from tallystick_node.core import checks, limits
from tallystick_node.core.hashing import hash_parts
from tallystick_node.core.types import MAIN, Idempotency, LogRecord, RememberedKey

if TYPE_CHECKING:
    from tallystick_node.core.branches import BranchDeletedEvent
    from tallystick_node.core.logs import DeletedEvent
    from tallystick_node.core.state_machine import Event, Tables
    from tallystick_node.core.types import Target

KEPT: Final = "\U0010ffff" * 17
"""Begins the names of kept keys. They sort after any key of a client, so ordinary writes never have to scan them."""


class Receipt(NamedTuple):
    """A command was applied: its events have the positions after `before`, up to `position`.

    Attributes:
        more: it left work for a further command.
    """

    fingerprint: bytes
    before: int
    position: int
    more: bool = False


class ReceiptTables(Protocol):
    """Table of receipts."""

    def find(self, name: str) -> Receipt | None:
        """Return the receipt of this name, or None."""
        ...

    def add(self, name: str, receipt: Receipt) -> int:
        """Store a receipt, and return how many were ever stored."""
        ...

    def forget(self, count: int) -> None:
        """Remove what is left of the first `count` receipts that were ever stored."""
        ...


def find_replayed[EventT: Event](
    tables: Tables, log: LogRecord, idempotency: Idempotency | None, *kinds: type[EventT], is_kept: bool = False
) -> tuple[EventT, RememberedKey] | None:
    """Return the event of the first attempt and its remembered key if this is a retry, else None.

    Raises:
        Invalid: `KEY_REUSED`, the key was used for another request.
    """
    if idempotency is None or log.next_key == 0:
        return None
    known = recall_key(tables, log, idempotency.key, is_kept=is_kept)
    if known is None:
        return None
    event = tables.event(known.position)
    if known.fingerprint != idempotency.fingerprint or not isinstance(event, kinds):
        raise key_reused(idempotency.key)
    return event, known


def recall_key(tables: Tables, log: LogRecord, key: str, *, is_kept: bool) -> RememberedKey | None:
    """Return what a log remembers of a key. With `is_kept`, it may be older than the log's newest keys."""
    known = tables.remembered(log.number, key)
    if known is None and is_kept and log.first_key:
        day = log.time_unix_ms // limits.KEYS_KEPT_MS
        names = (_kept_name(each, key) for each in (day, day - 1))
        return next(filter(None, (tables.remembered(log.number, name) for name in names)), None)
    return known


def must_forget_keys(log: LogRecord) -> bool:
    """Return whether the next idempotency key of a log replaces the oldest ones."""
    return log.next_key + 1 - log.first_key >= limits.KEYS_REMEMBERED + limits.KEYS_PRUNE_STEP


def remember_key(
    tables: Tables,
    log: LogRecord,
    idempotency: Idempotency | None,
    position: int,
    mutations: int = 0,
    *,
    kept_unix_ms: int | None = None,
) -> LogRecord:
    """Store an idempotency key with its event, and return the updated log. The oldest keys are removed in batches.

    `kept_unix_ms` is the time of the event if the key is to be kept for a day.
    """
    if idempotency is None:
        return log
    what = RememberedKey(idempotency.fingerprint, position, mutations)
    tables.remember(log.number, log.next_key, idempotency.key, what)
    if kept_unix_ms is not None:
        name = _kept_name(kept_unix_ms // limits.KEYS_KEPT_MS, idempotency.key)
        tables.remember(log.number, log.next_key, name, what)
    first, following = log.first_key, log.next_key + 1
    if must_forget_keys(log):
        first = following - limits.KEYS_REMEMBERED
        tables.forget_keys(log.number, first)
        yesterday = _kept_name(log.time_unix_ms // limits.KEYS_KEPT_MS - 1, "")
        tables.forget_kept_keys(log.number, yesterday, 2 * limits.KEYS_PRUNE_STEP)  # They go faster than they come.
    return log._replace(first_key=first, next_key=following)


def recall_deletion[DeletionT: (DeletedEvent, BranchDeletedEvent)](
    tables: Tables, target: Target, idempotency: Idempotency | None, kind: type[DeletionT]
) -> DeletionT | None:
    """Return the event of the first attempt if this is a retry of a deletion, else None.

    Raises:
        Invalid: `KEY_REUSED`, the key was used for another request.
    """
    known = tables.deletion(target, idempotency.key) if idempotency is not None else None
    if idempotency is None or known is None:
        return None
    event, fingerprint = known
    if fingerprint != idempotency.fingerprint or not isinstance(event, kind):
        raise key_reused(idempotency.key)
    return event


def check_unused_key(tables: Tables, log: LogRecord, idempotency: Idempotency | None) -> None:
    """Raise `Invalid` (`KEY_REUSED`) if the log remembers the key: deletions store theirs elsewhere."""
    if idempotency is not None and tables.remembered(log.number, idempotency.key) is not None:
        raise key_reused(idempotency.key)


def receipt_name(idempotency: Idempotency | None, subject: Iterable[str]) -> str:
    """Return the name of a request's receipt. It is longer than a client's key can be."""
    key = idempotency.key if idempotency is not None else ""
    return f"receipt:{hash_parts(b'', key.encode(), *[name.encode() for name in subject]).hex()}"


def find_receipt(tables: Tables, name: str, idempotency: Idempotency | None) -> Receipt | None:
    """Return the receipt of the first attempt if this is a retry, else None.

    Raises:
        Invalid: `KEY_REUSED`, the key was used for another request.
    """
    if idempotency is None:
        return None
    known = tables.receipts.find(name)
    if known is not None and known.fingerprint != idempotency.fingerprint:
        raise key_reused(idempotency.key)
    return known


def add_receipt(tables: Tables, name: str, idempotency: Idempotency | None, before: int, *, more: bool = False) -> None:
    """Store the receipt of a command whose events are those after `before`. The oldest ones are removed in batches.

    A command that changed nothing needs one too: a late attempt could else delete what was created after the answer.
    """
    if idempotency is None:
        return
    count = tables.receipts.add(name, Receipt(idempotency.fingerprint, before, tables.position, more))
    if count > limits.RECEIPTS_REMEMBERED and count % limits.RECEIPTS_PRUNE_STEP == 0:
        tables.receipts.forget(count - limits.RECEIPTS_REMEMBERED)


def is_first_attempt(tables: Tables, key: str, subject: Iterable[str]) -> bool:
    """Return whether no attempt of a request has left a receipt by `note_attempt`."""
    return not key or tables.receipts.find(receipt_name(Idempotency(key, b""), subject)) is None


def note_attempt(tables: Tables, key: str, subject: Iterable[str]) -> None:
    """Store a receipt for a request that has a key. It has no fingerprint, so it keeps none of the request's data."""
    if key:
        idempotency = Idempotency(key, b"")
        add_receipt(tables, receipt_name(idempotency, subject), idempotency, tables.position)


def keep_erased_keys(tables: Tables, logs: Iterable[LogRecord], now_unix_ms: int) -> None:
    """Keep the keys of logs that are about to be erased, and remove expired ones."""
    tables.erasures.remove_expired_keys(now_unix_ms)
    for log in logs:
        if log.target.branch == MAIN:  # a write to a branch creates no agent
            keys = [*tables.erasures.keys_of(log), *tables.workflows.keys_of(log.target, limits.ERASED_RUN_KEYS)]
            names = [_erased_key_name(log.target, key) for key in keys]
            tables.erasures.add_keys(names, now_unix_ms + limits.ERASED_KEYS_MS)


def check_erased_key(tables: Tables, target: Target, key: str, time_unix_ms: int) -> None:
    """Raise `Invalid` (`KEY_REUSED`) if an erased agent of this name had the key."""
    # The time is that at which a node received the command, so a delay within the cluster does not count.
    if tables.erasures.count and time_unix_ms < tables.erasures.key_expiry_unix_ms(_erased_key_name(target, key)):
        raise Invalid(
            f"agent {target.agent!r} was erased after a write with this idempotency key was applied",
            reason=Reason.KEY_REUSED,
            metadata={"agent": target.agent, "erased": "true"},
        )


def new_log(tables: Tables, target: Target, idempotency: Idempotency | None, time_unix_ms: int) -> LogRecord:
    """Return the record of a log that a write is about to create.

    Raises:
        NotFound: `BRANCH_NOT_FOUND`, only a fork creates a branch.
        Invalid: as `check_erased_key`.
    """
    if target.branch != MAIN:
        raise checks.branch_not_found(target)
    if idempotency is not None:  # only here, so that writes to existing agents cost nothing more
        check_erased_key(tables, target, idempotency.key, time_unix_ms)
    return LogRecord(number=tables.last_log + 1, target=target)


def key_reused(key: str) -> Invalid:
    return Invalid(f"key {key!r} was already used for another request", reason=Reason.KEY_REUSED, metadata={"key": key})


def _kept_name(day: int, key: str) -> str:
    return f"{KEPT}{day:08d}{key}"


def _erased_key_name(target: Target, key: str) -> str:
    return hash_parts(b"erased key", *[part.encode() for part in (*target, key)]).hex()
