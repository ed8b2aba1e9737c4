"""Delete several agents in one command, by name or by name prefix, atomically with a transaction.

- Each agent is deleted as by `DeleteAgent`, with the same events, in the order of the names and after the appends.
- All conditions refer to the logs before the command. Nothing is appended to an agent that is deleted:
  `encode_receipt_command` has checked that.
- A prefix does not match the agents that hold questions, unless it is within their prefix.
- A retry is recognized by its receipt.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, NamedTuple, Protocol

from msgspec import Struct
from msgspec.structs import replace

from tallystick._model.names import QUESTIONS
from tallystick.errors import Invalid, QuotaExceeded, Reason, Refused
from tallystick_node.core import checks, leases, limits, transactions
from tallystick_node.core.idempotency import Receipt, add_receipt, find_receipt, receipt_name
from tallystick_node.core.idle_agents import why_kept
from tallystick_node.core.logs import DeleteAgent, check_results_are_read, remove_agent
from tallystick_node.core.transactions import FirstAttempt, Transact, TransactionResult
from tallystick_node.core.types import MAIN, Applied, Idempotency, Target

if TYPE_CHECKING:
    from tallystick_node.core.state_machine import Event, Tables
    from tallystick_node.core.types import LogRecord


class NamedDeletion(NamedTuple):
    """An agent that is deleted by its name. `expected_seq` and `epoch` are as in `DeleteAgent`."""

    agent: str
    expected_seq: int | None = None
    epoch: int = 0
    missing_ok: bool = False


class DeleteAgents(Struct, frozen=True):
    """Delete agents of a namespace and apply a transaction, all or nothing.

    Attributes:
        transaction: has no idempotency key, and possibly no mutations.
        is_batch: delete the first agents of the only prefix, instead of refusing too many.
        after: with `is_batch`, only agents whose names sort after this one.
        idle_before_unix_ms: unless it is 0, skip the named agents that have not been idle since before this time.
        spares_once_steps: an agent that has a step with `once_per` is never idle.
        for_run: as in `Append`.
    """

    time_unix_ms: int
    namespace: str
    agents: tuple[NamedDeletion, ...] = ()
    prefixes: tuple[str, ...] = ()
    transaction: Transact | None = None
    idempotency: Idempotency | None = None
    actor: str = ""
    is_batch: bool = False
    after: str = ""
    for_run: str = ""
    idle_before_unix_ms: int = 0
    spares_once_steps: bool = False

    def check(self) -> None:
        checks.check_actor(self.actor)
        checks.check_idempotency(self.idempotency)
        _check_names(self)
        if self.transaction is not None:
            self.transaction.check_parts(self.namespace)


class AgentsDeleteResult(Struct, frozen=True):
    """The agents `deleted` are gone. `transaction` has the position of the command's last event.

    `more`: a batch left further agents of its prefix.
    """

    transaction: TransactionResult
    deleted: tuple[str, ...]
    more: bool = False


class AgentDeletionTables(Protocol):
    """Queries for the deletion of several agents."""

    def matching(self, namespace: str, prefix: str, after: str, skipped: str, limit: int) -> Sequence[LogRecord]:
        """Return the first `main` logs with a name prefix and a name after `after`, by name.

        Names with the prefix `skipped` are left out, if that is not empty.
        """
        ...

    def last_used_unix_ms(self, target: Target) -> int:
        """Return when a branch of an agent or one of its leases last changed."""
        ...

    def has_store_mark(self, target: Target) -> bool:
        """Return whether an integration has marked a prefix of an agent's name as its own."""
        ...

    def is_awaited(self, target: Target) -> bool:
        """Return whether a suspended run waits for a value in a branch of an agent."""
        ...

    def is_pinned(self, target: Target) -> bool:
        """Return whether a branch of an agent has a pinned checkpoint, or is in a team checkpoint."""
        ...

    def deleted(self, after_position: int, upto: int) -> Sequence[str]:
        """Return the agents that were deleted after a position, up to another, in that order."""
        ...


def delete_agents(tables: Tables, command: DeleteAgents) -> Applied:
    """Apply the command.

    Raises:
        Refused: nothing was changed. The metadata name the agent, if one is the cause.
    """
    name, before = deletion_receipt_name(command), tables.position
    known = find_receipt(tables, name, command.idempotency)
    if known is not None:
        return Applied(_replay(tables, command, known))
    checks.find_writer(tables, command.namespace, command.for_run)
    if since := command.idle_before_unix_ms:
        is_kept = partial(why_kept, tables, before_unix_ms=since, spares_once_steps=command.spares_once_steps)
        idle = [each for each in command.agents if not is_kept(Target(command.namespace, each.agent))]
        command = replace(command, agents=tuple(idle))
    logs, more = _select(tables, command)
    _check(tables, command, logs)
    done = TransactionResult(before, ())
    events: list[Event] = []
    if command.transaction is not None:
        done, appended = transactions.append_parts(tables, command.transaction)
        events += appended
    key = Idempotency(name, b"")  # deletions are counted by their keys, for the effects of steps
    for log in logs:
        events += remove_agent(tables, DeleteAgent(command.time_unix_ms, log.target, key, actor=command.actor), log)
    add_receipt(tables, name, command.idempotency, before, more=more)
    deleted = tuple([log.target.agent for log in logs])
    return Applied(AgentsDeleteResult(replace(done, position=tables.position), deleted, more), tuple(events))


def deletion_receipt_name(command: DeleteAgents) -> str:
    """Return the name of the command's receipt, which does not depend on the order of its parts."""
    parts = command.transaction.parts if command.transaction is not None else ()
    subject = [
        *[f"append {part.target.agent} {part.target.branch}" for part in parts if part.mutations],
        *[f"agent {each.agent}" for each in command.agents],
        *[f"prefix {prefix}" for prefix in command.prefixes],
    ]
    return receipt_name(command.idempotency, ["agents", command.namespace, command.after, *sorted(subject)])


def _replay(tables: Tables, command: DeleteAgents, known: Receipt) -> AgentsDeleteResult:
    done = TransactionResult(known.position, (), replayed=True)
    if command.transaction is not None:
        first = transactions.replay(tables, command.transaction, FirstAttempt(known.before, by_name=True))
        done = replace(done, parts=first.parts)
    return AgentsDeleteResult(done, tuple(tables.agent_deletions.deleted(known.before, known.position)), known.more)


def _select(tables: Tables, command: DeleteAgents) -> tuple[list[LogRecord], bool]:
    """Return the logs of the agents to delete, by name, and whether a batch leaves some.

    Raises:
        QuotaExceeded: `TEAM_QUOTA`, they are too many for one command.
    """
    named = [tables.log(Target(command.namespace, each.agent)) for each in command.agents]
    found = {log.target.agent: log for log in named if log is not None}
    for prefix in command.prefixes:
        if len(found) > limits.DELETED_AGENTS:
            break
        skipped = "" if prefix.startswith(QUESTIONS) else QUESTIONS
        matching = tables.agent_deletions.matching(
            command.namespace, prefix, command.after, skipped, limits.DELETED_AGENTS + 1
        )
        found |= {log.target.agent: log for log in matching}
    logs = [found[name] for name in sorted(found)]
    fitting = _fitting(tables, logs[: limits.DELETED_AGENTS])
    if fitting == len(logs) or command.is_batch:
        return logs[:fitting], fitting < len(logs)
    if len(logs) > limits.DELETED_AGENTS:
        raise _too_many("agents", limits.DELETED_AGENTS)
    raise _too_many("mutations", limits.DELETED_MUTATIONS)


def _fitting(tables: Tables, logs: Sequence[LogRecord]) -> int:
    """Return how many of the first logs one command deletes. The longest does not count, so that any agent can go."""
    if len(logs) == 1 or (not tables.workflows.exist and sum(log.seq for log in logs) <= limits.DELETED_MUTATIONS):
        return len(logs)
    total = longest = 0
    for at, log in enumerate(logs):
        anchor = tables.retention.anchor(log)
        mutations = log.seq - (anchor.point.seq if anchor is not None else 0)
        mutations += tables.workflows.count_rows(log.target, limits.DELETED_MUTATIONS + 1)
        total, longest = total + mutations, max(longest, mutations)
        if total - longest > limits.DELETED_MUTATIONS:
            return at
    return len(logs)


def _too_many(what: str, limit: int) -> QuotaExceeded:
    return QuotaExceeded(
        f"the transaction would delete more than {limit} {what}; `client.team(prefix).delete()` deletes any number",
        reason=Reason.TEAM_QUOTA,
        metadata={"limit": str(limit), "unit": what},
    )


def _check(tables: Tables, command: DeleteAgents, logs: Sequence[LogRecord]) -> None:
    """Check the conditions of the named agents, and that no other agent has a lease."""
    for each in command.agents:
        target = Target(command.namespace, each.agent)
        with _add_agent_to_error(target):
            log = tables.log(target)
            if log is None and not each.missing_ok:
                raise checks.agent_not_found(target)
            leases.check_epoch(tables, target, each.epoch)
            checks.check_expected_seq(each.expected_seq, log.seq if log is not None else 0)
    named = {each.agent for each in command.agents}
    for log in logs:
        with _add_agent_to_error(log.target):
            check_results_are_read(tables, log.target, named, *command.prefixes)
            if log.target.agent not in named:
                leases.check_epoch(tables, log.target, leases.NO_LEASE)


@contextmanager
def _add_agent_to_error(target: Target) -> Iterator[None]:
    try:
        yield
    except Refused as refused:
        refused.metadata.update(agent=target.agent, branch=MAIN)
        raise


def _check_names(command: DeleteAgents) -> None:
    checks.check_name("namespace", command.namespace)
    checks.check_count("agents", len(command.agents), limits.DELETED_AGENTS)
    checks.check_count("prefixes", len(command.prefixes), limits.DELETED_PREFIXES)
    named = {each.agent for each in command.agents}
    if len(named) < len(command.agents):
        raise Invalid("the same agent is deleted twice", metadata={"field": "agent"})
    for each in command.agents:
        checks.check_name("agent", each.agent)
    for prefix in command.prefixes:
        if prefix or not command.is_batch:
            checks.check_name("prefix", prefix)
    if command.after:
        checks.check_name("after", command.after)
    for part in command.transaction.parts if command.transaction is not None else ():
        agent = part.target.agent
        if part.mutations and (agent in named or agent.startswith(command.prefixes)):
            raise Invalid(
                f"the transaction both appends to agent {agent!r} and deletes it",
                metadata={"field": "agent", "agent": agent},
            )
