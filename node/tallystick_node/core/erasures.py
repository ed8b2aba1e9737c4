"""Erase an agent: delete it with its questions, remove its payloads at once, and count the erasure.

The count makes each node remove what is left of deleted rows from its files (`services/erased_files.py`).

- The agent's payloads get the time 0, so that any collection removes them. One that is stored again first stays.
- A deleted agent has no references any more. Its payloads are those that lost their last one at the time of one of its
  deletions.
- A command removes a limited number of payloads, and counts only if none is left. A retry deletes no agent, but
  continues with the payloads and counts again.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Final, Protocol

from msgspec import Struct

from tallystick.errors import Invalid
from tallystick_node.core import checks, leases, limits, payloads, teams
from tallystick_node.core.idempotency import add_receipt, find_receipt, keep_erased_keys, receipt_name
from tallystick_node.core.logs import DeleteAgent, remove_agent
from tallystick_node.core.payloads import CollectPayloads, PayloadRecord, PayloadsCollectedEvent, chunks_of
from tallystick_node.core.teams import DeleteTeamCheckpoint
from tallystick_node.core.types import MAIN, Applied, Idempotency, LogRecord, Target
from tallystick_node.core.workflows.uploads import unused_uploads

if TYPE_CHECKING:
    from tallystick_node.core.state_machine import Event, Tables

_ERASED_UNIX_MS: Final = 0


class EraseAgent(Struct, frozen=True):
    """Erase an agent that exists or was deleted. `questions` is the name prefix of the agents with its questions.

    `keeps_keys`: refuse delayed attempts of its writes (`keep_erased_keys`). Since version 5 of the cluster.
    """

    time_unix_ms: int
    target: Target
    questions: str
    idempotency: Idempotency | None = None
    epoch: int = 0
    actor: str = ""
    keeps_keys: bool = False

    def check(self) -> None:
        checks.check_target(self.target)
        checks.check_actor(self.actor)
        checks.check_idempotency(self.idempotency)
        checks.check_name("questions", self.questions)


class EraseResult(Struct, frozen=True):
    """`number` counts the erasures of the cluster. It is 0 if payloads are left: repeat the command then."""

    position: int
    number: int
    replayed: bool = False


class ErasureTables(Protocol):
    """Queries for an erasure. They cover the agent of the command and its questions."""

    @property
    def count(self) -> int:
        """Number of erasures."""
        ...

    def add(self) -> None:
        """Count an erasure."""
        ...

    @property
    def keeps_writes(self) -> bool:
        """Whether the pairs of `run_writes.py` are stored."""
        ...

    def keep_writes(self) -> None:
        """Store them from now on."""
        ...

    def add_write(self, writer: str, target: Target) -> None:
        """Store that a run of the agent `writer` has written to another agent."""
        ...

    def logs(self, command: EraseAgent) -> Sequence[LogRecord]:
        """Return its logs."""
        ...

    def newest_deletion_unix_ms(self, command: EraseAgent) -> int | None:
        """Return when one of its logs was last deleted, or None."""
        ...

    def deletion_times(self, namespace: str, since_unix_ms: int) -> Collection[int]:
        """Return the times at which any logs of a namespace were deleted."""
        ...

    def payloads(self, command: EraseAgent) -> Sequence[PayloadRecord]:
        """Return the payloads that it refers to, and those that lost their last reference when it removed something."""
        ...

    def team_checkpoints(self, command: EraseAgent, *, is_alone: bool) -> Sequence[str]:
        """Return the names of its team checkpoints without other agents, or else of those with others."""
        ...

    def hash_deletion_keys(self, command: EraseAgent) -> None:
        """Replace the idempotency keys of its deletions by hashes, which still identify retries."""
        ...

    def keys_of(self, log: LogRecord) -> Sequence[str]:
        """Return the idempotency keys that a log remembers."""
        ...

    def add_keys(self, hashes: Sequence[str], expiry_unix_ms: int) -> None:
        """Store the hashes of erased keys."""
        ...

    def key_expiry_unix_ms(self, hashed: str) -> int:
        """Return when the hash of an erased key expires, or 0 if it is not stored."""
        ...

    def remove_expired_keys(self, now_unix_ms: int) -> None:
        """Remove the hashes that have expired."""
        ...


def erase_agent(tables: Tables, command: EraseAgent) -> Applied:
    """Apply the command.

    Raises:
        Refused: nothing was changed.
    """
    name = receipt_name(command.idempotency, ["erase", *command.target])
    is_retry = find_receipt(tables, name, command.idempotency) is not None
    events: list[Event] = []
    if not is_retry:
        before = tables.position
        _check(tables, command)
        if command.keeps_keys:
            keep_erased_keys(tables, tables.erasures.logs(command), command.time_unix_ms)
        events += _delete(tables, command, Idempotency(name, b""))
        add_receipt(tables, name, command.idempotency, before)
    events += _collect(tables, command)
    namespace, before_unix_ms = command.target.namespace, _ERASED_UNIX_MS + 1
    more = tables.payloads.unreferenced(namespace, before_unix_ms, 1) or tables.payloads.unused_chunks(
        namespace, before_unix_ms, 1
    )
    if not more:
        tables.erasures.add()
    return Applied(EraseResult(tables.position, 0 if more else tables.erasures.count, is_retry), tuple(events))


def _check(tables: Tables, command: EraseAgent) -> None:
    target = command.target
    if target.branch != MAIN:
        raise Invalid(
            f"an agent is erased with all of its branches: name {target.agent!r} alone",
            metadata={"field": "branch", "branch": target.branch},
        )
    if tables.log(target) is not None:
        leases.check_epoch(tables, target, command.epoch)
    elif tables.erasures.newest_deletion_unix_ms(command) is None and not _questions(tables, command):
        raise checks.agent_not_found(target)


def _questions(tables: Tables, command: EraseAgent) -> list[Target]:
    targets = [log.target for log in tables.erasures.logs(command)]
    return sorted(each for each in targets if each.branch == MAIN and each != command.target)


def _delete(tables: Tables, command: EraseAgent, key: Idempotency) -> list[Event]:
    """Delete the logs and team checkpoints, and mark the payloads."""
    now_unix_ms, namespace = command.time_unix_ms, command.target.namespace
    own, uploads = tables.erasures.payloads(command), _Uploads(tables, command)
    unused, loose, times = unused_uploads(tables, command.target)
    uploads.own_times.update(times)
    tables.payloads.save_chunks([each._replace(touched_unix_ms=_ERASED_UNIX_MS) for each in loose])
    events: list[Event] = []
    for name in tables.erasures.team_checkpoints(command, is_alone=True):
        deletion = DeleteTeamCheckpoint(now_unix_ms, namespace, name, actor=command.actor)
        events += teams.delete_team_checkpoint(tables, deletion).events
    for target in [*_questions(tables, command), command.target]:
        if (log := tables.log(target)) is not None:
            events += remove_agent(tables, DeleteAgent(now_unix_ms, target, key, actor=command.actor), log)
    tables.erasures.hash_deletion_keys(command)
    tables.workflows.erase_usage(command.target)
    for before in (*own, *unused):
        record = tables.payloads.payload(namespace, before.id)
        if record is None or record.references:
            continue
        if before.references and uploads.may_need(before.touched_unix_ms):
            # Not the time of the deletion, by which the next erasure would take it for the agent's.
            tables.payloads.save(record._replace(touched_unix_ms=record.touched_unix_ms + 1))
        else:
            _mark(tables, record, uploads)
    return events


class _Uploads:
    """Decides whether another client may have stored the same content, and may be about to refer to it."""

    def __init__(self, tables: Tables, command: EraseAgent) -> None:
        written = [log.time_unix_ms for log in tables.erasures.logs(command)]
        last_unix_ms = max(written, default=tables.erasures.newest_deletion_unix_ms(command) or 0)
        self._since_unix_ms = max(last_unix_ms, command.time_unix_ms - limits.ERASE_UPLOAD_MS)
        self.own_times = set(tables.erasures.deletion_times(command.target.namespace, self._since_unix_ms))

    def may_need(self, touched_unix_ms: int) -> bool:
        """Return whether it was stored lately, after the agent's last write. Deletions touch payloads too."""
        return touched_unix_ms > self._since_unix_ms and touched_unix_ms not in self.own_times


def _mark(tables: Tables, record: PayloadRecord, uploads: _Uploads) -> None:
    tables.payloads.save(record._replace(touched_unix_ms=_ERASED_UNIX_MS))
    hashes = {ref.hash for ref in chunks_of(tables.payloads.manifest(record))}
    chunks = tables.payloads.chunks(record.namespace, hashes).values()
    tables.payloads.save_chunks(
        [
            each._replace(touched_unix_ms=_ERASED_UNIX_MS)
            for each in chunks
            if not uploads.may_need(each.touched_unix_ms)
        ]
    )


def _collect(tables: Tables, command: EraseAgent) -> Sequence[Event]:
    """Remove marked payloads. There is always an event, so that the erasure has a position and is in the digest."""
    namespace, now_unix_ms = command.target.namespace, command.time_unix_ms
    collect = CollectPayloads(now_unix_ms, namespace, _ERASED_UNIX_MS + 1, limits.COLLECTED_AT_ONCE)
    if events := payloads.collect_payloads(tables, collect).events:
        return events
    event = PayloadsCollectedEvent(tables.position + 1, namespace, hashlib.sha256().digest(), 0, 0, now_unix_ms)
    tables.add_event(event)
    return (event,)
