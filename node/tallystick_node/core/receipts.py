"""Receipts: idempotency keys that the cluster stores, for commands after which no log may be left to hold a key.

- A command that succeeded without a change has a receipt too. Otherwise a late attempt could delete what was created
  after the answer.
- The name of a receipt covers what the request names. So the same key may be used for other agents.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, NamedTuple, Protocol

from tallystick_node.core import checks, limits
from tallystick_node.core.hashing import hash_parts

if TYPE_CHECKING:
    from tallystick_node.core.tables import Tables
    from tallystick_node.core.types import Idempotency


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


def receipt_name(idempotency: Idempotency | None, subject: Iterable[str]) -> str:
    """Return the name of a request's receipt. It is longer than a client's key can be."""
    key = idempotency.key if idempotency is not None else ""
    return f"receipt:{hash_parts(b'', key.encode(), *[name.encode() for name in subject]).hex()}"


def recall(tables: Tables, name: str, idempotency: Idempotency | None) -> Receipt | None:
    """Return the receipt of the first attempt if this is a retry, else None.

    Raises:
        Invalid: `KEY_REUSED`, the key was used for another request.
    """
    if idempotency is None:
        return None
    known = tables.receipts.find(name)
    if known is not None and known.fingerprint != idempotency.fingerprint:
        raise checks.key_reused(idempotency.key)
    return known


def remember(tables: Tables, name: str, idempotency: Idempotency | None, before: int, *, more: bool = False) -> None:
    """Store the receipt of a command whose events are those after `before`. The oldest ones are removed in batches."""
    if idempotency is None:
        return
    count = tables.receipts.add(name, Receipt(idempotency.fingerprint, before, tables.position, more))
    if count > limits.RECEIPTS_REMEMBERED and count % limits.RECEIPTS_PRUNE_STEP == 0:
        tables.receipts.forget(count - limits.RECEIPTS_REMEMBERED)
