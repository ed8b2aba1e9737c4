"""The inbox of an agent. Anyone with the right sends without a lease, and a run takes each message once, in order."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from msgspec import Struct

from tallystick.errors import Conflict, Invalid, QuotaExceeded, Reason
from tallystick_node.core import checks, leases, limits, run_writes, steps
from tallystick_node.core.steps import BeginStep, EndStep
from tallystick_node.core.types import Applied, Mutation, Target
from tallystick_node.core.workflows import references, runs
from tallystick_node.core.workflows.records import (
    Message,
    Wait,
    WaitKind,
    address,
    check_agent,
    check_label,
    check_value,
)

if TYPE_CHECKING:
    from tallystick_node.core.state_machine import Tables


class SendMessage(Struct, frozen=True):
    """Add a JSON value to an inbox. A retry is recognized by its `key`. With a `run`, only that one can take it."""

    time_unix_ms: int
    target: Target
    key: str
    value: bytes
    actor: str = ""
    for_run: str = ""
    run: str = ""

    def check(self) -> None:
        check_agent(self.target)
        check_label("key", self.key)
        if self.run:
            check_label("run", self.run)
        check_value("message", self.value, limits.JSON_DEPTH - 1)  # The step that takes it adds a level.
        checks.check_actor(self.actor)


class TakeMessage(Struct, frozen=True):
    """Take the first message, which has this `number`, and store it as the result of a step in the same entry.

    Attributes:
        name: of the step. It identifies a retry.
        begun, ended: the mutations of the step. The second one has the message.
        retry_of: the attempts that the step has had. A worker may have died while it stored a timeout in it.
    """

    time_unix_ms: int
    target: Target
    epoch: int
    number: int
    name: str
    begun: Mutation
    ended: Mutation
    actor: str = ""
    retry_of: int = 0

    def check(self) -> None:
        check_agent(self.target)
        checks.check_name("step", self.name)
        checks.check_actor(self.actor)


class MessageResult(NamedTuple):
    """The message; None if the one to take is no longer the first, or if the step has had other `attempts`."""

    message: Message | None
    replayed: bool = False
    attempts: int = 0


def send(tables: Tables, command: SendMessage) -> Applied:
    rows, target, now = tables.workflows, command.target, command.time_unix_ms
    run = runs.find_run(tables, target, command.run) if command.run else None
    taker = address(run.number) if run else ""
    if (known := rows.message(target, taker + command.key)) is not None:
        if known.value != command.value:
            raise Invalid(
                f"agent {target.agent!r} has already got another message with the key {command.key!r}",
                reason=Reason.KEY_REUSED,
                metadata={"key": command.key},
            )
        return Applied(MessageResult(known, replayed=True))
    if run and run.status.has_ended:
        status = run.status.name.lower()
        raise Conflict(
            f"run {run.id!r} of agent {target.agent!r} has ended as {status}, so it receives no more messages",
            reason=Reason.RUN_CONFLICT,
            metadata={"run": run.id, "status": status},
        )
    if rows.count_messages(target, taker) >= limits.INBOX_MESSAGES:
        raise QuotaExceeded(
            f"the inbox of agent {target.agent!r} already has {limits.INBOX_MESSAGES} messages, the maximum",
            reason=Reason.INBOX_QUOTA,
            metadata={"limit": str(limits.INBOX_MESSAGES)},
        )
    writer = checks.find_writer(tables, target.namespace, command.for_run)
    references.check_payloads(tables, target, command.value)
    events = runs.create_agent(tables, target, now, command.actor, command.key)
    run_writes.note(tables, writer, target)
    message = Message(
        rows.next_number(),
        target.namespace,
        target.agent,
        taker + command.key,
        command.actor,
        now,
        command.value,
        taker,
    )
    rows.save_message(message)
    references.refer_to_payloads(tables, target, message.number, now, command.value)
    runs.wake(tables, target.namespace, Wait(WaitKind.MESSAGE, target.agent), now)
    return Applied(MessageResult(message), tuple(events))


def take(tables: Tables, command: TakeMessage) -> Applied:
    rows, target, now = tables.workflows, command.target, command.time_unix_ms
    leases.check_epoch(tables, target, command.epoch)
    if (known := rows.taken_by(target, command.name)) is not None:
        return Applied(MessageResult(known, replayed=True))
    message = rows.first_message(target)
    if message is None or message.number != command.number:
        return Applied(MessageResult(None))
    step = tables.steps.newest(checks.find_log(tables, target), command.name)
    if step is not None and step.status.is_completed:
        raise Conflict(f"step {command.name!r} has ended without a message", reason=Reason.STEP_CONFLICT)
    if (attempts := 0 if step is None else step.attempt) != command.retry_of:
        return Applied(MessageResult(None, attempts=attempts))
    name, epoch, actor = command.name, command.epoch, command.actor
    begun = steps.begin_step(tables, BeginStep(now, target, name, attempts, command.begun, epoch=epoch, actor=actor))
    ending = EndStep(
        now, target, name, attempts + 1, has_failed=False, mutation=command.ended, epoch=epoch, actor=actor
    )
    ended = steps.end_step(tables, ending)
    message = message._replace(taker=command.name, taken_unix_ms=now)
    rows.save_message(message)
    runs.note_progress(tables, target)
    return Applied(MessageResult(message), (*begun.events, *ended.events))
