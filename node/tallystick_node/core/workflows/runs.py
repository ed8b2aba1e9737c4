"""The life of a run: it is started, claimed, suspended, woken, cancelled, ended, retried and removed.

An agent executes one run at a time. Only the first run of its queue has a `ready_unix_ms`, and only while nobody holds
the agent's lease; `update_queue` keeps that true after every change. Claiming a run acquires the lease, so the epoch
that fences the writes of a worker also fences its commands here.
"""

from __future__ import annotations

import enum
import hashlib
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Final

import orjson
from msgspec import Struct

from tallystick._model.names import QUESTIONS
from tallystick._model.question_names import ANSWERED_SEQ, questions_prefix
from tallystick._model.run_errors import other_options, with_call
from tallystick._model.tags import check_priority, check_tags, tag_texts, tags_of
from tallystick.errors import Compacted, Conflict, Invalid, NotFound, QuotaExceeded, Reason, StaleOwner
from tallystick_node.core import checks, leases, limits, run_writes
from tallystick_node.core.idempotency import check_erased_key, is_first_attempt, note_attempt
from tallystick_node.core.leases import AcquireLease, LeaseChange, LeaseEvent
from tallystick_node.core.logs import DeletedEvent, MutationEvent, ensure_log
from tallystick_node.core.steps import StepResult
from tallystick_node.core.types import MAIN, Applied, Target
from tallystick_node.core.workflows import budgets, lineage, permits, priorities, suspects
from tallystick_node.core.workflows.cancels import cancel_children, cancel_runs
from tallystick_node.core.workflows.queues import (
    discard_messages,
    end_run,
    is_done,
    is_planned,
    make_due,
    release,
    update_queue,
    wake_waiters,
    withdraw_questions,
)
from tallystick_node.core.workflows.records import (
    NEVER,
    Cancel,
    Mark,
    Reach,
    RunRecord,
    RunStatus,
    Text,
    Wait,
    WaitKind,
    Work,
    WorkflowEvent,
    check_agent,
    check_label,
    check_numbers,
    check_value,
)
from tallystick_node.core.workflows.references import (
    OF_OUTPUT,
    check_payloads,
    refer_to_payloads,
    save_text,
)

if TYPE_CHECKING:
    from tallystick_node.core.state_machine import Event, Tables

_TOKEN_CHARS: Final = 16


class IfBusy(enum.IntEnum):
    """What a start does if the agent has a run that is due. The numbers are part of the log and of the wire format."""

    QUEUE = 0
    REJECT = 1
    INTERRUPT = 2
    REPLACE = 3


class StartRun(Struct, frozen=True):
    """Store a run. A retry is recognized by its `id`.

    Attributes:
        at_unix_ms: the run is not due before this time.
        parent: the number of the run that starts it, or 0.
        continues: return the unended run with these arguments instead, or retry the newest one if it has failed.
        inherits_cancel: the code of the parent has not got a cancel yet, so one that is stored reaches this run too.
        fingerprint: identifies the run, if `arguments` has further keys that don't.
        has_marks: the run may get marks, and the token of a child follows from that of its parent.
        reserves: the caller executes the run itself, so workers leave it alone for some time whenever it is ready.
        budget: as in `Budget.text`. If it is empty, the run gets the budget of the first claim that has one.
        shows_failure: `continues` returns a failed run as it is, unless `failed_epoch` is its epoch and nobody has
            written to the agent since. So the caller can first look at its error.
        options: a digest of the options as the caller gave them, or 0. It must be the same for a known id.
        tags: each is `name=value`. A child also gets those of its parent that have other names.
        priority: counts if `has_priority` is set. Otherwise a child gets that of its parent.
    """

    time_unix_ms: int
    target: Target
    id: str
    workflow: str
    arguments: bytes
    at_unix_ms: int = 0
    timeout_ms: int = 0
    if_busy: IfBusy = IfBusy.QUEUE
    parent: int = 0
    continues: bool = False
    actor: str = ""
    inherits_cancel: bool = False
    fingerprint: bytes = b""
    has_marks: bool = False
    reserves: bool = False
    for_run: str = ""
    budget: bytes = b""
    shows_failure: bool = False
    failed_epoch: int = 0
    options: int = 0
    tags: tuple[str, ...] = ()
    priority: int = 0
    has_priority: bool = False

    def check(self) -> None:
        if self.tags or self.priority:
            check_tags(self.tags)
            check_priority(self.priority)
        budgets.check(self.budget)
        check_agent(self.target)
        check_label("id", self.id)
        check_label("workflow", self.workflow)
        check_value("arguments", self.arguments)
        check_numbers(at_unix_ms=self.at_unix_ms, timeout_ms=self.timeout_ms, parent=self.parent)
        checks.check_actor(self.actor)


class ClaimRuns(Struct, frozen=True):
    """Give a worker up to `limit` runs that are ready, each with its agent's lease. `claim` identifies the request.

    `max_recoveries` has one number for each of the `workflows`. `ignores_time`: the node doesn't know cluster time, so
    no timer fires and no time limit begins. `is_repeated`: an earlier attempt may still be on its way. Nobody waits for
    its answer, so the runs that it claimed would be idle until their leases end, and would count a recovery.
    `max_delay_ms`: how long this command can have been on its way. It may get a run that became ready meanwhile, whose
    time limit then counts from that moment. `run` and `lacks_journal` are as in `Work`. `isolates`: the rules of
    `suspects.py` apply.
    `budgets` is empty, or has the declared budget of each workflow. `begun_first`: new runs come after all others.
    `keeps_writes`: the pairs of `run_writes.py` are stored from now on.
    `starts`: a node pushes these new runs, each named by `full_id`. If another run is ready too, nothing is claimed.
    """

    time_unix_ms: int
    namespace: str
    workflows: tuple[str, ...]
    max_recoveries: tuple[int, ...]
    prefix: str
    agent: str
    holder: str
    claim: str
    ttl_ms: int
    limit: int
    actor: str = ""
    ignores_time: bool = False
    is_repeated: bool = False
    max_delay_ms: int = 0
    run: int = 0
    isolates: bool = False
    budgets: tuple[bytes, ...] = ()
    begun_first: bool = False
    lacks_journal: bool = False
    keeps_writes: bool = False
    starts: tuple[str, ...] = ()

    @property
    def until_unix_ms(self) -> int:
        """The time up to which timers fire."""
        return NEVER if self.ignores_time else self.time_unix_ms

    def check(self) -> None:
        AcquireLease(
            0, Target(self.namespace, self.agent or self.prefix or MAIN), self.holder, self.ttl_ms, self.actor
        ).check()
        check_label("claim", self.claim)
        check_numbers(run=self.run)
        checks.check_number("limit", self.limit, limits.RUNS_CLAIMED)
        checks.check_count("workflows", len(self.workflows), limits.WORKFLOWS)
        for name in self.workflows:
            check_label("workflow", name)
        if len(self.max_recoveries) != len(self.workflows):
            raise Invalid("max_recoveries needs one number for each workflow", metadata={"field": "max_recoveries"})
        if len(self.budgets) not in (0, len(self.workflows)):
            raise Invalid("budgets needs one entry for each workflow, or none", metadata={"field": "budgets"})
        for budget in self.budgets:
            budgets.check(budget)


class SuspendRun(Struct, frozen=True):
    """Release the lease of a run until one of its waits is over. If one is over already, it is due at once.

    Attributes:
        wake_unix_ms: the earliest time that it waits for, or `NEVER`.
        questions, runs: the ids of its questions, and the numbers of the runs that it waits for.
        conditions: the texts of its `Condition`s. They replace the earlier ones, unless `keeps_conditions` is set.
        knows_cancel: its code has been given the cancel. Otherwise a cancel makes it due at once.
        ends: so many of `runs` must end to wake it; 0 means 1. With `wakes_on_failure`, one without a result is enough.
    """

    time_unix_ms: int
    target: Target
    number: int
    epoch: int
    wake_unix_ms: int = NEVER
    wants_message: bool = False
    questions: tuple[str, ...] = ()
    runs: tuple[int, ...] = ()
    knows_cancel: bool = False
    actor: str = ""
    ends: int = 0
    wakes_on_failure: bool = False
    conditions: tuple[str, ...] = ()
    keeps_conditions: bool = False

    def check(self) -> None:
        check_agent(self.target)
        check_numbers(number=self.number, wake_unix_ms=self.wake_unix_ms, runs=max(self.runs, default=0))
        checks.check_count("waits", len(self.questions) + len(self.runs) + len(self.conditions), limits.RUN_CALLS)
        checks.check_count("ends", self.ends, len(set(self.runs)))
        for question in self.questions:
            check_label("question", question)
        checks.check_actor(self.actor)


class EndRun(Struct, frozen=True):
    """End a run and release its lease.

    Attributes:
        result: the result or the error, as JSON text.
        read_seq: as in `RunRecord`.
        unseen: steps that may have taken a message which the code never got. It returns to the inbox.
        has_given_up: it has failed for good, so no start continues it.
    """

    time_unix_ms: int
    target: Target
    number: int
    epoch: int
    status: RunStatus
    result: bytes
    read_seq: int = 0
    unseen: tuple[str, ...] = ()
    actor: str = ""
    has_given_up: bool = False

    def check(self) -> None:
        check_agent(self.target)
        check_numbers(number=self.number, read_seq=self.read_seq)
        check_value("result", self.result)
        checks.check_count("unseen", len(self.unseen), limits.RUN_CALLS)
        for step in self.unseen:
            checks.check_name("unseen", step)
        checks.check_actor(self.actor)
        if not self.status.has_ended:
            raise Invalid("a run ends as done, failed or cancelled", metadata={"field": "status"})


class CancelRun(Struct, frozen=True):
    """Cancel a run and its children. With `is_forced` they end at once, and their code gets no chance to clean up.

    `descendants`: it reaches all open descendants, also planned ones and those of a run that has ended.
    `has_marks`: all members know the links to descendants, so it adds those that an older release has left out.
    """

    time_unix_ms: int
    target: Target
    id: str
    is_forced: bool = False
    actor: str = ""
    descendants: bool = False
    has_marks: bool = False

    def check(self) -> None:
        check_agent(self.target)
        check_label("id", self.id)
        checks.check_actor(self.actor)


class PassOnChanges(Struct, frozen=True):
    """Reach the runs that were too many for one command: children of cancelled runs, and waiters of ended ones."""

    time_unix_ms: int

    def check(self) -> None:
        """Only a node makes this command."""


class RetryRun(Struct, frozen=True):
    """Queue a failed run again. `retries` is the number that the caller has seen, so a repetition does nothing.

    A caller that reads this number again for each repetition identifies its request by `key`. `from_call` names
    a step that the run makes again. Its worker finds that name around the run's error.
    """

    time_unix_ms: int
    target: Target
    id: str
    retries: int
    key: str = ""
    from_call: str = ""

    def check(self) -> None:
        check_agent(self.target)
        check_label("id", self.id)
        if self.key:
            check_label("key", self.key)
        if self.from_call:
            checks.check_name("from_call", self.from_call)


class ResumeRuns(Struct, frozen=True):
    """Let the runs and schedules of a restored store start again."""

    time_unix_ms: int

    def check(self) -> None:
        """It has nothing to check."""


class RemoveEndedRuns(Struct, frozen=True):
    """Remove some runs that ended and messages that were taken before one time, and some output before another."""

    time_unix_ms: int
    runs_before_unix_ms: int
    output_before_unix_ms: int
    keeps_needed: bool = False

    def check(self) -> None:
        """Only a node makes this command."""


class RunsResult(Struct, frozen=True):
    """The runs that a command was about, as they are after it.

    `has_later_writes`: the agent's log has grown since the run that is retried had failed.
    `is_left_failed`: a start with `shows_failure` has found this failed run, and has changed nothing.
    """

    runs: tuple[RunRecord, ...] = ()
    replayed: bool = False
    has_later_writes: bool = False
    is_left_failed: bool = False


def fingerprint_of(workflow: str, arguments: bytes) -> bytes:
    """Return the hash by which a repeated start is recognized."""
    return hashlib.sha256(b"%b\n%b" % (workflow.encode(), arguments)).digest()[:16]


def token_of(origin: str) -> str:
    return hashlib.sha256(origin.encode()).hexdigest()[:_TOKEN_CHARS]


def full_id(agent: str, run_id: str) -> str:
    """Return what identifies a run in its namespace."""
    return f"{agent}\n{run_id}"


def start(tables: Tables, command: StartRun, *, schedule: str = "") -> Applied:
    rows, target, now = tables.workflows, command.target, command.time_unix_ms
    fingerprint = command.fingerprint or fingerprint_of(command.workflow, command.arguments)
    if (known := rows.run(target, command.id)) is not None:
        if known.fingerprint != fingerprint:
            raise Invalid(
                f"agent {target.agent!r} already has a run {command.id!r} of another workflow or with other arguments",
                reason=Reason.KEY_REUSED,
                metadata={"run": command.id},
            )
        if command.options and any(each != command.options for each in rows.mark(known.number, Mark.OPTIONS)):
            raise other_options(target.agent, command.id)
        budget = command.budget if command.reserves else b""  # Only `Agent.run` continues the run that it finds.
        return Applied(RunsResult((known,), replayed=True), budgets.change(tables, known, budget, now))
    writer = checks.find_writer(tables, target.namespace, command.for_run)
    if command.continues and (continued := _continue(tables, command, fingerprint)) is not None:
        return continued
    inherited = _inherited_cancel(tables, command)
    parent = rows.run_numbered(command.parent) if command.has_marks else None
    tags = parent.tags if parent else ()
    if command.tags:
        tags = tag_texts(tags_of(command.tags), inherited=tags)
    in_the_way = _in_the_way(tables, command)
    if in_the_way and command.if_busy is IfBusy.REJECT:
        raise Conflict(
            f"agent {target.agent!r} is busy with run {in_the_way[0].id!r}",
            reason=Reason.AGENT_BUSY,
            metadata={"agent": target.agent, "run": in_the_way[0].id},
        )
    replaces = command.if_busy is IfBusy.REPLACE
    if not (replaces and in_the_way):
        _check_queue_has_room(tables, target)
    check_payloads(tables, target, command.arguments)
    events = create_agent(tables, target, now, command.actor, command.id)
    if command.has_marks:
        rows.link_runs()
    events += cancel_runs(tables, in_the_way, Cancel.REPLACED if replaces else Cancel.INTERRUPTED, now, is_forced=False)
    number = rows.next_number()
    # After a restore, a child that is started again keeps its effect keys. The time gives any other run new ones.
    above = parent or writer
    origin = f"{number} {now} {command.id}" if above is None else f"{above.token}\n{target.agent}\n{command.id}"
    run = RunRecord(
        number=number,
        namespace=target.namespace,
        agent=target.agent,
        id=command.id,
        workflow=command.workflow,
        token=token_of(origin),
        fingerprint=fingerprint,
        actor=command.actor,
        created_unix_ms=now,
        due_unix_ms=command.at_unix_ms if command.at_unix_ms > now else _end_of_queue(tables, target, now),
        parent=command.parent,
        schedule=schedule,
        has_timer=command.at_unix_ms > now,
        timeout_ms=command.timeout_ms,
        tags=tags,
        priority=command.priority if command.has_priority or parent is None else parent.priority,
    )
    lease = tables.leases.lease(target)
    is_next = not rows.unended(target, 1) and (lease is None or not lease.is_held)
    rows.save_run(run._replace(ready_unix_ms=run.due_unix_ms) if is_next else run)
    save_text(tables, run, Text.ARGUMENTS, command.arguments, now)
    run_writes.note(tables, writer, target)
    if parent is not None:
        lineage.add_child(rows, parent, run)
    budgets.grant(rows, run, command.budget)
    if command.has_marks and command.at_unix_ms:
        rows.save_mark(run, Mark.AT, [command.at_unix_ms])
    if command.options:
        rows.save_mark(run, Mark.OPTIONS, [command.options])
    if command.reserves:
        rows.save_mark(run, Mark.RESERVED, [0])
    if not is_next:
        update_queue(tables, target, now)
    if inherited:
        events += cancel_runs(tables, [run], inherited, now, is_forced=False)
    return _result(tables, run, events)


def claim(tables: Tables, command: ClaimRuns) -> Applied:
    rows, now = tables.workflows, command.time_unix_ms
    work = Work(command.namespace, command.workflows, command.prefix, command.agent, command.run, command.lacks_journal)
    subject = ("claim", work.namespace, work.prefix, work.agent, command.holder)
    is_first = is_first_attempt(tables, command.claim, subject)
    if is_first and command.is_repeated:  # A receipt for each claim would soon push those of other requests out.
        note_attempt(tables, command.claim, subject)
    if (known := rows.claimed(work, command.holder, command.claim)) or not is_first:
        for run in known:  # The worker counts the time of its leases from this attempt.
            leases.acquire_lease(tables, AcquireLease(now, run.target, run.holder, command.ttl_ms))
        return Applied(RunsResult(tuple(known), replayed=True))
    limit = 0 if rows.is_paused else max(0, min(command.limit, limits.LEASES_HELD - tables.leases.held_count))
    events: list[Event] = []
    until_unix_ms = command.until_unix_ms
    if command.begun_first and rows.exist:
        rows.link_runs()
    ready = rows.ready(work, until_unix_ms, limit, now, begun_first=command.begun_first)
    choices: Sequence[priorities.Choice] = ()
    if len(ready) == limit and (urgent := rows.urgent(work, until_unix_ms, limit, now)):  # Otherwise all get a place.
        choices = priorities.choose_runs(rows, [*urgent, *ready], rows.ready(work, until_unix_ms, limit, now))
        ready = [each.run for each in choices]
    for run in ready if command.starts else ():
        if run.claims or full_id(run.agent, run.id) not in command.starts:
            return Applied(RunsResult())
    if command.isolates:
        ready = suspects.admit(tables, work, command.holder, ready, now)
    if choices:
        priorities.save_choices(rows, choices[: len(ready)])
    if ready and command.keeps_writes:
        tables.erasures.keep_writes()
    for run in ready:
        if not work.run:
            rows.save_mark(run, Mark.RESERVED, ())
        events += leases.acquire_lease(
            tables, AcquireLease(now, run.target, command.holder, command.ttl_ms, command.actor)
        ).events
        lease, log = tables.leases.lease(run.target), tables.log(run.target)
        assert lease is not None and log is not None  # noqa: S101, PT018 - for the types
        if run.status is RunStatus.WAITING:
            rows.end_waits(run.number)
        if command.budgets and not run.claims:
            budgets.grant(rows, run, command.budgets[command.workflows.index(run.workflow)])
        taken_unix_ms = min(max(run.due_unix_ms, lease.acquired_unix_ms), now + command.max_delay_ms)
        deadline_unix_ms = run.timeout_ms and until_unix_ms and taken_unix_ms + run.timeout_ms
        rows.save_run(
            run._replace(
                status=RunStatus.RUNNING,
                has_turn=True,
                has_timer=False,
                due_unix_ms=NEVER,
                ready_unix_ms=0,
                started_unix_ms=run.started_unix_ms or now,
                deadline_unix_ms=run.deadline_unix_ms or deadline_unix_ms,
                holder=command.holder,
                claim=command.claim,
                epoch=lease.epoch,
                max_recoveries=command.max_recoveries[command.workflows.index(run.workflow)],
                first_seq=run.first_seq if run.started_unix_ms else log.seq,
                claims=run.claims + 1,
                batch=0,
            )
        )
    late = [run for run in ready if 0 < run.deadline_unix_ms <= until_unix_ms]
    events += cancel_runs(tables, late, Cancel.TIMEOUT, now, is_forced=False)
    for run in ready if command.budgets else ():
        events += budgets.add_declared(tables, run, work, command.budgets, now)
    return Applied(RunsResult(tuple(rows.claimed(work, command.holder, command.claim))), tuple(events))


def suspend(tables: Tables, command: SuspendRun) -> Applied:
    now, target = command.time_unix_ms, command.target
    run = running_run(tables, target, command.number, command.epoch)
    waits = [
        *([Wait(WaitKind.MESSAGE, target.agent)] if command.wants_message else []),
        *(Wait(WaitKind.QUESTION, questions_prefix(target.agent) + each) for each in dict.fromkeys(command.questions)),
        *(Wait(WaitKind.RUN, str(each)) for each in dict.fromkeys(command.runs)),
    ]
    seen = set[int]()
    for number in command.runs:
        _check_no_circle(tables, run, number, seen)
    times = [each for each in (command.wake_unix_ms, 0 if run.cancel else run.deadline_unix_ms) if each != NEVER]
    due_unix_ms = min(times, default=NEVER)
    has_new_cancel = run.cancel and not command.knows_cancel
    over = {each for each in waits if _is_over(tables, run.namespace, each)}
    ends_left = max(1, command.ends) - len(over)
    is_woken = ends_left <= 0 or any(
        kind is not WaitKind.RUN or (command.wakes_on_failure and not is_done(tables, run.namespace, int(name)))
        for kind, name in sorted(over)
    )
    if has_new_cancel or NEVER < due_unix_ms <= now or is_woken:
        run = run._replace(status=RunStatus.QUEUED, due_unix_ms=now)
    else:
        run = run._replace(status=RunStatus.WAITING, due_unix_ms=due_unix_ms, has_timer=True)
        if command.keeps_conditions:
            waits += [each for each in tables.workflows.waits(run.number) if each.kind is WaitKind.VALUE]
        tables.workflows.save_waits(run, [each for each in waits if each not in over])
        mark = (ends_left, int(command.wakes_on_failure)) if ends_left > 1 else ()
        tables.workflows.save_mark(run, Mark.ENDS_LEFT, mark)
    for condition in command.conditions:  # The leader compares it once it is stored.
        tables.workflows.add_condition(run, condition)
    tables.workflows.save_run(run._replace(ready_unix_ms=run.due_unix_ms))  # It has the turn, and its lease ends now.
    return _result(tables, run, release(tables, run, now, command.actor))


def end(tables: Tables, command: EndRun) -> Applied:
    rows, now = tables.workflows, command.time_unix_ms
    known = rows.run_numbered(command.number)
    if known is not None and (known.target, known.epoch, known.status) == (
        command.target,
        command.epoch,
        command.status,
    ):
        return Applied(RunsResult((known,), replayed=True))
    run = running_run(tables, command.target, command.number, command.epoch)
    check_payloads(tables, run.target, command.result)
    for taker in command.unseen:
        if (message := rows.taken_by(run.target, taker)) is not None and not message.is_for_one_run:
            rows.save_message(message._replace(taker="", taken_unix_ms=0))
    if command.has_given_up:
        rows.save_mark(run, Mark.GAVE_UP, [run.retries])
    run = run._replace(read_seq=command.read_seq)
    return _result(tables, run, end_run(tables, run, command.status, command.result, now, command.actor))


def cancel(tables: Tables, command: CancelRun) -> Applied:
    run, now = find_run(tables, command.target, command.id), command.time_unix_ms
    why = Cancel.TIMEOUT if 0 < run.deadline_unix_ms <= now and not run.status.has_ended else Cancel.REQUESTED
    if command.has_marks or command.descendants:
        tables.workflows.link_runs()
    reach = Reach.ALL if command.descendants else Reach.OWN_PLANNED
    return _result(tables, run, cancel_runs(tables, [run], why, now, is_forced=command.is_forced, reach=reach))


def pass_on_changes(tables: Tables, command: PassOnChanges) -> Applied:
    rows, now = tables.workflows, command.time_unix_ms
    for namespace, number in rows.pending_wakes(limits.RUNS_WOKEN_AT_ONCE):
        if rows.woken == limits.RUNS_WOKEN_AT_ONCE:
            break
        rows.remove_pending_wake(number)
        if _is_over(tables, namespace, Wait(WaitKind.RUN, str(number))):  # Otherwise it was retried meanwhile.
            wake_waiters(tables, namespace, number, now)
    return Applied(RunsResult(), tuple(cancel_children(tables, now)))


def retry(tables: Tables, command: RetryRun) -> Applied:
    run, now = find_run(tables, command.target, command.id), command.time_unix_ms
    subject = ("retry", str(run.number))
    if run.retries > command.retries or not is_first_attempt(tables, command.key, subject):
        return Applied(RunsResult((run,), replayed=True))
    if run.status is not RunStatus.FAILED:
        raise Conflict(
            f"run {run.id!r} is {run.status.name.lower()}, and only a failed run can be retried",
            reason=Reason.RUN_CONFLICT,
            metadata={"run": run.id, "status": run.status.name.lower()},
        )
    budgets.check_retry(tables.workflows, run)
    log = tables.log(run.target)
    anchor = None if log is None else tables.retention.anchor(log)
    if anchor is not None and 0 < run.read_seq <= anchor.point.seq:
        raise Compacted(
            f"run {run.id!r} has read the state at seq {run.read_seq - 1}, which retention has removed. "
            "Start a new run",
            metadata={"run": run.id, "oldest_seq": str(anchor.point.seq)},
        )
    _check_queue_has_room(tables, run.target)
    note_attempt(tables, command.key, subject)
    due_unix_ms = _end_of_queue(tables, run.target, now)
    run = run._replace(status=RunStatus.QUEUED, due_unix_ms=due_unix_ms, ended_unix_ms=0, deadline_unix_ms=0)
    if command.from_call:
        failure = tables.workflows.text(run.number, Text.RESULT)
        tables.workflows.save_text(run.number, Text.RESULT, with_call(failure, command.from_call))
    tables.workflows.save_run(run._replace(retries=run.retries + 1, fruitless=0, has_timer=False))
    update_queue(tables, run.target, now)
    has_later_writes = log is not None and log.seq > run.last_seq
    return Applied(RunsResult((find_run(tables, run.target, run.id),), has_later_writes=has_later_writes))


def resume(tables: Tables, _command: ResumeRuns) -> Applied:
    was_paused = tables.workflows.is_paused
    if was_paused:
        tables.workflows.set_paused(is_paused=False)
    return Applied(RunsResult(replayed=not was_paused))


def remove_ended(tables: Tables, command: RemoveEndedRuns) -> Applied:
    rows, now, most = tables.workflows, command.time_unix_ms, limits.RUNS_REMOVED_AT_ONCE
    events: list[Event] = []
    keeps = command.keeps_needed
    if keeps and rows.first_pending_cancel():  # It may be on its way through runs that have ended.
        return Applied(RunsResult())
    for run in _removable(rows.ended(command.output_before_unix_ms, most, with_output=True, keeps_needed=keeps)):
        refer_to_payloads(tables, run.target, OF_OUTPUT + run.number, now)
        rows.remove_output(run.number)
        rows.save_run(run._replace(output_bytes=0))
    for run in _removable(rows.ended(command.runs_before_unix_ms, most, keeps_needed=keeps)):
        events += withdraw_questions(tables, run, now)
        discard_messages(tables, run, now)
        for number in (run.number, OF_OUTPUT + run.number):
            refer_to_payloads(tables, run.target, number, now)
        lineage.hand_back_usage(rows, [run.number])
        rows.remove_run(run)
    for message in rows.taken(command.runs_before_unix_ms, most):
        refer_to_payloads(tables, Target(message.namespace, message.agent), message.number, now)
        rows.remove_message(message)
    return Applied(RunsResult(), tuple(events))


def follow(tables: Tables, applied: Applied, now: int) -> Applied:
    """Let the runs follow what any command has done, and add one event for all changes of their rows.

    So a run is woken in the entry that answers its question or ends its lease.
    """
    rows, events = tables.workflows, list(applied.events)
    without_budget: list[int] = []
    for event in applied.events:
        if isinstance(event, DeletedEvent):  # First, since the end of its lease must not recover a deleted run.
            without_budget += budgets.dependents(rows, event.target)
            lineage.hand_back_usage(rows, rows.marked(event.target, Mark.COUNTS_FOR))
            for number in rows.remove_agent(event.target):
                wake_waiters(tables, event.target.namespace, number, now)
    for event in applied.events:
        if isinstance(event, LeaseEvent) and event.target.branch == MAIN:
            events += _follow_lease(tables, event, now)
        elif isinstance(event, (MutationEvent, DeletedEvent)) and event.target.agent.startswith(QUESTIONS):
            wake(tables, event.target.namespace, Wait(WaitKind.QUESTION, event.target.agent), now)
    if without_budget:
        team = list(filter(None, map(rows.run_numbered, without_budget)))
        events += cancel_runs(tables, team, Cancel.BUDGET, now, is_forced=False, reach=Reach.ALL)
    step = applied.outcome
    if isinstance(step, StepResult) and step.is_progress and step.end is not None:
        note_progress(tables, step.end.target)
    if rows.permits.count or rows.permits.changed:
        permits.follow(tables, applied, now)
    if (hash_ := rows.end_command(tables.position + 1)) is None:
        return applied
    changed = WorkflowEvent(tables.position + 1, hash_, now)
    tables.add_event(changed)
    return Applied(applied.outcome, (*events, changed))


def note_progress(tables: Tables, target: Target) -> None:
    """Count the recoveries of an agent's running run from 0 again, since it has completed a step."""
    if (run := tables.workflows.fruitless_run(target)) is not None:
        tables.workflows.save_run(run._replace(fruitless=0))


def wake(tables: Tables, namespace: str, wait: Wait, now: int) -> None:
    """Make the run due that waits for a message or an answer, if that has come. Only one run can wait for it."""
    for run in tables.workflows.waiting_for(namespace, wait, 1):
        if _is_over(tables, namespace, wait):
            make_due(tables, run, now)


def find_run(tables: Tables, target: Target, run_id: str) -> RunRecord:
    """Return a run, or raise `NotFound`."""
    run = tables.workflows.run(target, run_id)
    if run is None:
        raise run_not_found(target, run_id)
    return run


def run_not_found(target: Target, run_id: str) -> NotFound:
    return NotFound(
        f"agent {target.agent!r} has no run {run_id!r}",
        reason=Reason.RUN_NOT_FOUND,
        metadata={"agent": target.agent, "run": run_id},
    )


def running_run(tables: Tables, target: Target, number: int, epoch: int) -> RunRecord:
    """Return the run that a worker executes under a lease, or raise `StaleOwner` if that is no longer so."""
    leases.check_epoch(tables, target, epoch)
    run = tables.workflows.run_numbered(number)
    if run is None or (run.target, run.epoch, run.status) != (target, epoch, RunStatus.RUNNING):
        raise StaleOwner(
            f"no run of agent {target.agent!r} is running with epoch {epoch}", metadata={"asked": str(epoch)}
        )
    return run


def create_agent(tables: Tables, target: Target, now: int, actor: str, key: str = "") -> list[Event]:
    """Create what the first row of an agent needs. It gets a log, so that it can be listed, deleted and erased.

    `key` identifies the request, so that a delayed attempt does not bring an erased agent back.
    """
    if key and tables.log(target) is None:
        check_erased_key(tables, target, key, now)
    events: list[Event] = list(ensure_log(tables, target, now, actor))  # First, since it may refuse.
    tables.workflows.create()
    return events


def _continue(tables: Tables, command: StartRun, fingerprint: bytes) -> Applied | None:
    """Continue the run with the arguments of a start. Return None if a new run is needed."""
    rows = tables.workflows
    like = rows.newest_like(command.target, fingerprint, command.time_unix_ms if command.has_marks else None)
    if like is None:
        return None
    if like.continued_by == command.id:  # It may have ended since the first attempt, and must not be executed again.
        return Applied(RunsResult((like,), replayed=True))
    if like.status is RunStatus.FAILED and like.retries not in rows.mark(like.number, Mark.GAVE_UP):
        has_later_writes = (log := tables.log(like.target)) is not None and log.seq > like.last_seq
        if command.shows_failure and (has_later_writes or command.failed_epoch != like.epoch):
            return Applied(RunsResult((like,), has_later_writes=has_later_writes, is_left_failed=True))
        applied = retry(tables, RetryRun(command.time_unix_ms, like.target, like.id, like.retries))
    elif like.status.has_ended:
        return None
    else:
        applied = Applied(RunsResult((like,), replayed=True))
    run = find_run(tables, like.target, like.id)._replace(continued_by=command.id)
    if command.reserves:
        rows.save_mark(run, Mark.RESERVED, [run.claims])
        run = run._replace(ready_unix_ms=run.ready_unix_ms and max(run.ready_unix_ms, command.time_unix_ms))
    rows.save_run(run)
    return Applied(applied.outcome, budgets.change(tables, run, command.budget, command.time_unix_ms))


def _inherited_cancel(tables: Tables, command: StartRun) -> Cancel:
    """Return the cancel of the parent if it has missed this child, which was on its way."""
    parent = tables.workflows.run_numbered(command.parent)
    if parent is None or not (command.inherits_cancel or parent.status is RunStatus.CANCELLED):
        return Cancel.NONE
    return parent.cancel


def _removable(runs: Sequence[RunRecord]) -> Iterator[RunRecord]:
    """Yield the first runs, as many as one command removes with their output."""
    left_bytes = limits.RUN_OUTPUT_BYTES
    for run in runs:
        yield run
        if (left_bytes := left_bytes - run.output_bytes) <= 0:
            return


def _result(tables: Tables, run: RunRecord, events: Sequence[Event]) -> Applied:
    return Applied(RunsResult((tables.workflows.run_numbered(run.number) or run,)), tuple(events))


def _in_the_way(tables: Tables, command: StartRun) -> list[RunRecord]:
    if command.if_busy is IfBusy.QUEUE:
        return []
    unended = tables.workflows.unended(command.target, limits.QUEUED_RUNS)
    if command.if_busy is IfBusy.REPLACE:
        return [run for run in unended if run.workflow == command.workflow and not run.claims]
    return [run for run in unended if not is_planned(run, command.time_unix_ms)]


def _end_of_queue(tables: Tables, target: Target, now: int) -> int:
    """Return the due time of a run that starts now. It comes after earlier ones, though clocks differ a little."""
    return max(now, tables.workflows.last_due_unix_ms(target))


def _check_queue_has_room(tables: Tables, target: Target) -> None:
    if tables.workflows.count_unended(target) >= limits.QUEUED_RUNS:
        raise QuotaExceeded(
            f"agent {target.agent!r} already has {limits.QUEUED_RUNS} runs that have not ended, the maximum",
            reason=Reason.RUN_QUOTA,
            metadata={"limit": str(limits.QUEUED_RUNS)},
        )


def _follow_lease(tables: Tables, event: LeaseEvent, now: int) -> list[Event]:
    """Recover the run whose lease has ended. A lease of another client only holds the agent's queue back."""
    run = next(iter(tables.workflows.unended(event.target, 1)), None)
    if run is None:
        return []
    if event.change is LeaseChange.ACQUIRED or (run.status, run.epoch) != (RunStatus.RUNNING, event.epoch):
        update_queue(tables, event.target, now)
        return []
    run = run._replace(recoveries=run.recoveries + 1, fruitless=run.fruitless + 1)
    rows = tables.workflows
    rows.note_lost_worker(run, has_expired=event.change is LeaseChange.EXPIRED)
    if run.claims not in rows.mark(run.number, Mark.RESERVED):  # Otherwise a new caller already waits for it.
        rows.save_mark(run, Mark.RESERVED, ())
    if run.fruitless <= run.max_recoveries:
        make_due(tables, run, now)
        return []
    # The states that it has read are not known, so a retry needs all that it can have read.
    run = run._replace(read_seq=run.first_seq + 1)
    return end_run(tables, run, RunStatus.FAILED, orjson.dumps({"lost_workers": run.fruitless}), now, "")


def _is_over(tables: Tables, namespace: str, wait: Wait) -> bool:
    if wait.kind is WaitKind.MESSAGE:
        return tables.workflows.first_message(Target(namespace, wait.name)) is not None
    if wait.kind is WaitKind.QUESTION:
        log = tables.log(Target(namespace, wait.name))
        return log is None or log.seq >= ANSWERED_SEQ
    run = tables.workflows.run_numbered(int(wait.name))
    return run is None or run.namespace != namespace or run.status.has_ended


def _check_no_circle(tables: Tables, run: RunRecord, awaited: int, seen: set[int]) -> None:
    """Refuse a wait for a run that waits for this one: directly, through others, or for its turn.

    `seen` has the runs that were followed for the command's other waits.
    """
    rows, left = tables.workflows, [] if awaited in seen else [awaited]
    seen.add(awaited)
    while left and len(seen) <= limits.CIRCLE_RUNS:
        other = rows.run_numbered(left.pop())
        if other is None or other.namespace != run.namespace or other.status.has_ended:
            continue
        if other.agent == run.agent:
            raise Conflict(
                f"run {run.id!r} cannot wait for a run that itself waits for it, or for its agent {run.agent!r}",
                reason=Reason.RUN_CIRCLE,
                metadata={"run": run.id, "awaited": str(awaited)},
            )
        before = {each.number for each in rows.unended(other.target, 1) if each.has_turn}
        before |= {int(each.name) for each in rows.waits(other.number) if each.kind is WaitKind.RUN}
        left += sorted(before - seen)
        seen |= before
