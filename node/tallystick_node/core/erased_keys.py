"""Idempotency keys of erased agents, which keep a delayed attempt of an earlier write from creating the agent again.

- Only a hash of each key is kept, with the time at which it expires. The fingerprint is not: it is made from the data.
- Only a write that would create an agent looks for its key, so that writes to existing agents cost nothing more.
- A command has the time at which a node received it. So a delay within the cluster does not count towards the expiry.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from tallystick.errors import Invalid, Reason
from tallystick_node.core import checks, limits
from tallystick_node.core.hashing import hash_parts
from tallystick_node.core.types import MAIN, LogRecord

if TYPE_CHECKING:
    from collections.abc import Iterable

    from tallystick_node.core.tables import Tables
    from tallystick_node.core.types import Idempotency, Target


def keep(tables: Tables, logs: Iterable[LogRecord], now_unix_ms: int) -> None:
    """Keep the keys of logs that are about to be erased, and remove expired ones."""
    tables.erasures.remove_expired_keys(now_unix_ms)
    for log in logs:
        if log.target.branch == MAIN:  # a write to a branch creates no agent
            names = [_name(log.target, key) for key in tables.erasures.keys_of(log)]
            tables.erasures.add_keys(names, now_unix_ms + limits.ERASED_KEYS_MS)


def check(tables: Tables, target: Target, key: str, time_unix_ms: int) -> None:
    """Raise `Invalid` (`KEY_REUSED`) if an erased agent of this name had the key."""
    if tables.erasures.count and time_unix_ms < tables.erasures.key_expiry_unix_ms(_name(target, key)):
        raise Invalid(
            f"agent {target.agent!r} was erased after a write with this idempotency key was applied",
            reason=Reason.KEY_REUSED,
            metadata={"agent": target.agent, "erased": "true"},
        )


def new_log(tables: Tables, target: Target, idempotency: Idempotency | None, time_unix_ms: int) -> LogRecord:
    """Return the record of a log that a write is about to create.

    Raises:
        NotFound: `BRANCH_NOT_FOUND`, only a fork creates a branch.
        Invalid: as `check`.
    """
    if target.branch != MAIN:
        raise checks.branch_not_found(target)
    if idempotency is not None:
        check(tables, target, idempotency.key, time_unix_ms)
    return LogRecord(number=tables.last_log + 1, target=target)


def _name(target: Target, key: str) -> str:
    return hash_parts(b"erased key", *[part.encode() for part in (*target, key)]).hex()
