"""The access rules of a restored cluster. The backup does not know what was revoked after it was made."""

from __future__ import annotations

import enum
from collections.abc import Sequence
from copy import replace
from dataclasses import dataclass

from tallystick.errors import Invalid
from tallystick_node.access.rules import Mode, first_rules, parse_rules
from tallystick_node.config.values import admin_needed
from tallystick_node.storage.errors import StorageError


class KeptAccess(enum.Enum):
    """The part of the access rules that is restored."""

    NOTHING = enum.auto()
    """For nodes whose callers have no identity."""
    WITHOUT_TOKENS = enum.auto()
    ALL = enum.auto()


@dataclass(frozen=True, slots=True)
class RestoredAccess:
    """The result for a backup that has access rules.

    Attributes:
        mode: of the restored rules; None if they were left out.
    """

    mode: Mode | None
    blocked: tuple[str, ...] = ()
    tokens_kept: int = 0
    tokens_left_out: int = 0


def restored_document(
    document: bytes, kept: KeptAccess, admins: Sequence[str] | None
) -> tuple[bytes, RestoredAccess | None]:
    """Return the document for the restored cluster, and what it has; None if the backup has no rules.

    Args:
        admins: the `access_admins` of a node with TLS, else None. If the backup has no rules, such a node gets those of
            a new cluster.

    Raises:
        ConfigError: it would get them, but `admins` is empty.
        StorageError: this version cannot read the document.
    """
    if not document:
        if admins is not None and not admins:
            raise admin_needed()
        return (b"" if admins is None else first_rules(admins).encode()), None
    if kept is KeptAccess.NOTHING:
        return b"", RestoredAccess(None)
    try:
        rules = parse_rules(document)
    except Invalid as error:
        raise StorageError(f"restore this backup with the version that made it: {error.message}") from error
    if kept is KeptAccess.ALL or not rules.tokens:
        return document, RestoredAccess(rules.mode, rules.blocked, tokens_kept=len(rules.tokens))
    without = replace(rules, tokens={}).encode()
    return without, RestoredAccess(rules.mode, rules.blocked, tokens_left_out=len(rules.tokens))
