"""The access document as replicated state. The core does not read it: it only keeps changes and writes in order.

A node checks a client's command against the rules that it has applied, and proposes it with their position. The command
is refused if the rules have changed before its place in the log. So no write is committed under older rules.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple, Protocol

from msgspec import Struct

from tallystick.errors import Conflict, Reason
from tallystick_node.core import checks
from tallystick_node.core.hashing import hash_parts, pack_u64
from tallystick_node.core.idempotency import add_receipt, find_receipt, receipt_name
from tallystick_node.core.types import Applied, Idempotency

if TYPE_CHECKING:
    from tallystick_node.core.state_machine import Tables, Unchecked


@dataclass(frozen=True, slots=True)
class SetAccess:
    """Replace the access document. An empty one means no rules.

    Attributes:
        expected: position of the document that it replaces; 0 if there was none.
    """

    time_unix_ms: int
    document: bytes = field(repr=False)
    expected: int
    actor: str = ""
    idempotency: Idempotency | None = None

    def check(self) -> None:
        checks.check_actor(self.actor)
        checks.check_idempotency(self.idempotency)


class Checked(Struct, frozen=True):
    """A command that was checked against the access document at the position `access`, or against none if that is 0."""

    command: Unchecked
    access: int

    @property
    def time_unix_ms(self) -> int:
        """Cluster time of the proposal."""
        return self.command.time_unix_ms


@dataclass(frozen=True, slots=True)
class AccessEvent:
    """The access document was replaced. Only the newest of these events is kept, and no watch shows it."""

    position: int
    document: bytes = field(repr=False)
    time_unix_ms: int
    actor: str

    def digest(self) -> bytes:
        return hash_parts(b"access" + pack_u64(self.time_unix_ms), self.actor.encode(), self.document)


class AccessResult(NamedTuple):
    """Position of the document that a `SetAccess` has stored."""

    position: int


class OlderRules(NamedTuple):
    """A command changed nothing, since it was checked against older rules than those at `position`."""

    position: int


class AccessTables(Protocol):
    """The current access document."""

    @property
    def position(self) -> int:
        """Position of its event; 0 if there is none."""
        ...

    def replace(self, event: AccessEvent) -> None:
        """Make an event that was just added the current one, and remove the previous one."""
        ...


def is_outdated(tables: Tables, command: Checked) -> bool:
    """Return whether the document has changed since the command was checked."""
    return command.access < tables.access.position


def set_access(tables: Tables, command: SetAccess) -> Applied:
    """Replace the document.

    Raises:
        Conflict: `ACCESS_CONFLICT`, the current document is not the expected one.
        Invalid: `KEY_REUSED`.
    """
    name = receipt_name(command.idempotency, ("", command.actor))  # no namespace is empty
    if (known := find_receipt(tables, name, command.idempotency)) is not None:
        return Applied(AccessResult(known.position))
    if command.expected != tables.access.position:
        raise changed_meanwhile()
    before = tables.position
    event = AccessEvent(before + 1, command.document, command.time_unix_ms, command.actor)
    tables.add_event(event)
    tables.access.replace(event)
    add_receipt(tables, name, command.idempotency, before)
    return Applied(AccessResult(event.position), (event,))


def changed_meanwhile() -> Conflict:
    """Return the error for a change that is based on another document than the current one."""
    return Conflict("the access rules have changed since they were read", reason=Reason.ACCESS_CONFLICT)
