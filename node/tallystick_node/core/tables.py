"""The tables that commands read and change, as protocols: storage implements them with SQLite, tests with dicts.

Core changes tables only when nothing can refuse the command any more. An implementation shows the changes of a command
to the next one, and undoes them all if the transaction fails.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Protocol

from tallystick_node.core.editable_state import EditableState
from tallystick_node.core.payloads import PayloadTables
from tallystick_node.core.retention import RetentionTables

if TYPE_CHECKING:
    from tallystick_node.core.access import AccessTables
    from tallystick_node.core.agent_deletions import AgentDeletionTables
    from tallystick_node.core.branches import BranchDeletedEvent, BranchTables, ForkedEvent
    from tallystick_node.core.causality import ObservationTables
    from tallystick_node.core.checkpoint_deletions import CheckpointDeletionTables
    from tallystick_node.core.contexts import ContextTables
    from tallystick_node.core.copies import CopyTables
    from tallystick_node.core.erasures import ErasureTables
    from tallystick_node.core.idempotency import ReceiptTables
    from tallystick_node.core.leases import LeaseTables
    from tallystick_node.core.logs import CheckpointEvent, DeletedEvent, MutationEvent
    from tallystick_node.core.merges import MergeTables
    from tallystick_node.core.schemas import SchemaTables
    from tallystick_node.core.state_machine import Event, PlainEvent
    from tallystick_node.core.steps import StepTables
    from tallystick_node.core.teams import TeamTables
    from tallystick_node.core.types import Idempotency, LogRecord, RememberedKey, Target


class Tables(Protocol):
    """All tables of the replicated state."""

    @property
    def leases(self) -> LeaseTables: ...

    @property
    def steps(self) -> StepTables: ...

    @property
    def branches(self) -> BranchTables: ...

    @property
    def teams(self) -> TeamTables: ...

    @property
    def payloads(self) -> PayloadTables: ...

    @property
    def observations(self) -> ObservationTables:
        """Table of what the authors of mutations had read."""
        ...

    @property
    def merges(self) -> MergeTables: ...

    @property
    def schemas(self) -> SchemaTables: ...

    @property
    def contexts(self) -> ContextTables: ...

    @property
    def retention(self) -> RetentionTables: ...

    @property
    def receipts(self) -> ReceiptTables: ...

    @property
    def agent_deletions(self) -> AgentDeletionTables: ...

    @property
    def checkpoint_deletions(self) -> CheckpointDeletionTables: ...

    @property
    def copies(self) -> CopyTables: ...

    @property
    def access(self) -> AccessTables: ...

    @property
    def erasures(self) -> ErasureTables: ...

    def add_event(self, event: PlainEvent) -> None:
        """Add an event that belongs to no log, at the next position."""
        ...

    @property
    def position(self) -> int:
        """Position of the newest event, or 0."""
        ...

    @property
    def last_log(self) -> int:
        """The highest log number that was ever used."""
        ...

    def log(self, target: Target) -> LogRecord | None:
        """Return the record of a log, or None."""
        ...

    def document(self, log: LogRecord) -> EditableState:
        """Return the state at the end of the log. Core changes it in place, and rolls back refused changes."""
        ...

    def save_log(self, log: LogRecord, document: EditableState) -> None:
        """Create or update a log; `document` is its new state."""
        ...

    def add_mutations(self, log_number: int, events: Sequence[MutationEvent]) -> None:
        """Add mutations at the next positions."""
        ...

    def add_checkpoint(self, log_number: int, event: CheckpointEvent) -> None:
        """Add a checkpoint and its event, at the next position."""
        ...

    def has_checkpoint(self, log: LogRecord, name: str) -> bool:
        """Return whether the log, or the part of its ancestors that it shares, has a checkpoint of this name."""
        ...

    def event(self, position: int) -> Event:
        """Return a retained event. The content of a mutation may be removed (see `RetentionTables.compact`)."""
        ...

    def find_mutation(self, position: int) -> MutationEvent | None:
        """Return the mutation at a position, or None if there is none. Its content may be removed, as for `event`."""
        ...

    def remember(self, log_number: int, key_number: int, key: str, what: RememberedKey) -> None:
        """Store an idempotency key of a log under the next key number."""
        ...

    def forget_keys(self, log_number: int, below: int) -> None:
        """Remove the idempotency keys of a log whose numbers are below `below`."""
        ...

    def remembered(self, log_number: int, key: str) -> RememberedKey | None:
        """Return what is stored for an idempotency key of a log, or None."""
        ...

    def delete_agent(self, log: LogRecord, event: DeletedEvent, idempotency: Idempotency | None) -> None:
        """Delete an agent's logs and everything that belongs to them, and add the event at the next position.

        The idempotency key is stored under the agent's name, since its log is gone.
        """
        ...

    def add_branch(self, log: LogRecord, event: ForkedEvent) -> None:
        """Create a branch, and add the event at the next position."""
        ...

    def delete_branch(self, log: LogRecord, event: BranchDeletedEvent, idempotency: Idempotency | None) -> None:
        """Delete one branch, as `delete_agent` does with all of them."""
        ...

    def deletion_count(self, target: Target) -> int:
        """Return how many agents of this name were deleted, with an idempotency key."""
        ...

    def deletion(self, target: Target, key: str) -> tuple[DeletedEvent | BranchDeletedEvent, bytes] | None:
        """Return the deletion that was requested with this key, and the request's fingerprint; or None."""
        ...
