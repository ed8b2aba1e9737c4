"""The rows of workflows, and the tables that hold them."""

from __future__ import annotations

import enum
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple, Protocol

import orjson

from tallystick._model.names import PAUSES, QUESTIONS
from tallystick.errors import Invalid, Reason
from tallystick_node.core import checks, limits
from tallystick_node.core.hashing import hash_parts, pack_u64
from tallystick_node.core.json_values import parse_json
from tallystick_node.core.payloads import find_payload_ids
from tallystick_node.core.types import MAIN, Target
from tallystick_node.core.workflows.permit_records import PermitTables

NEVER: Final = 0
"""The due time of a run that waits for something else than a time."""


class RunStatus(enum.IntEnum):
    """The status of a run. The numbers are part of the stored format and of the wire format."""

    QUEUED = 1
    RUNNING = 2
    WAITING = 3
    DONE = 4
    FAILED = 5
    CANCELLED = 6

    @property
    def has_ended(self) -> bool:
        return self >= RunStatus.DONE


class Cancel(enum.IntEnum):
    """Why a run is to be cancelled. The numbers are part of the stored format, and up to 3 of the wire format."""

    NONE = 0
    REQUESTED = 1
    TIMEOUT = 2
    INTERRUPTED = 3
    BUDGET = 4
    REPLACED = 5


class RunRecord(NamedTuple):
    """A run without its arguments, result and output.

    Attributes:
        number: identifies the run in the cluster. Later runs have higher ones.
        token: the part of the names of its steps that no other run has.
        fingerprint: a hash of its workflow and arguments.
        parent: the number of the run that started it, or 0.
        schedule: the name of the schedule that started it, or "".
        cancel: it is to be cancelled, which its worker does in the next execution.
        has_turn: it was claimed and has not ended, so the agent's other runs wait.
        due_unix_ms: its place in the agent's queue. If it has the turn, the time at which it continues, or `NEVER`.
        ready_unix_ms: from then on a worker can claim it. It is 0 while another run or a lease is in the way.
        has_timer: it was started for a later time, or it waits. Other runs are due whatever the clocks say.
        timeout_ms, deadline_unix_ms: its time limit, and the end of that, counted from its first claim; 0 if none.
        holder, claim, epoch: the worker that claimed it last, the key of that request, and the epoch of its lease.
        claims: how often it was claimed, or has continued as a successor.
        recoveries: how often its lease has ended while it was running.
        fruitless: how many of those have come since it last completed a step that is no note.
        first_seq: where the agent's log ended at the first claim, or an older state that the run has read.
        read_seq: for a failed run, the oldest state that it has read, plus 1; 0 if it has read none.
        last_seq: where the agent's log ended when the run ended.
        outputs, output_bytes: the number of its last output event, and the size of them all.
        batch: the number of the last batch of output in this epoch.
        usage: a JSON object with the sums of its usage and that of its children.
        continued_by: the id in the last start that has continued it, which identifies a retry of that start.
        tags, priority: its own and inherited ones, which never change. The tags are sorted, and each is `name=value`.
    """

    number: int
    namespace: str
    agent: str
    id: str
    workflow: str
    token: str
    fingerprint: bytes
    actor: str
    created_unix_ms: int
    due_unix_ms: int
    parent: int = 0
    schedule: str = ""
    has_timer: bool = False
    timeout_ms: int = 0
    status: RunStatus = RunStatus.QUEUED
    cancel: Cancel = Cancel.NONE
    has_turn: bool = False
    ready_unix_ms: int = 0
    started_unix_ms: int = 0
    deadline_unix_ms: int = 0
    ended_unix_ms: int = 0
    holder: str = ""
    claim: str = ""
    epoch: int = 0
    max_recoveries: int = 0
    claims: int = 0
    recoveries: int = 0
    fruitless: int = 0
    retries: int = 0
    first_seq: int = 0
    read_seq: int = 0
    last_seq: int = 0
    outputs: int = 0
    output_bytes: int = 0
    batch: int = 0
    usage: bytes = b"{}"
    continued_by: str = ""
    tags: tuple[str, ...] = ()
    priority: int = 0

    @property
    def target(self) -> Target:
        return Target(self.namespace, self.agent)


class Budget(NamedTuple):
    """The budget of the run or schedule with a number.

    Attributes:
        text: a JSON object with an amount for each figure.
        is_tightest: it can run out before those of the run's ancestors, so the run has to count all usage below it.
        spent: the figure that has run out, or "".
        upto: the highest number of a run at that moment. Later descendants belong to the cleanup.
    """

    number: int
    text: bytes
    is_tightest: bool = False
    spent: str = ""
    upto: int = 0

    @property
    def amounts(self) -> dict[str, float]:
        return dict(orjson.loads(self.text))


class Text(enum.IntEnum):
    """The JSON texts of a run, which are stored apart so that a change of its record stays small."""

    ARGUMENTS = 1
    RESULT = 2
    """The result, or the error of a failed run. A retried run keeps the error until it ends again."""


class WaitKind(enum.IntEnum):
    """What a run can wait for beside a time. The numbers are part of the stored format."""

    MESSAGE = 1
    QUESTION = 2
    RUN = 3
    VALUE = 8
    """The name of such a wait is the text of a `Condition`."""


class Wait(NamedTuple):
    """One thing that a run waits for. `name` is that of its agent, that of a question's log, or a run's number."""

    kind: WaitKind
    name: str


@enum.unique
class Mark(enum.IntEnum):
    """Numbers that only some runs have. They are stored like waits, and these values are part of the stored format.

    No run has a mark before peer version 1.8, so a rule that depends on one never applies to older entries.
    """

    AT = 16
    """The time for which it was planned."""
    RESERVED = 17
    """A caller of `Agent.run` wants to execute it. The number is the run's `claims` when that caller came."""
    ANCESTORS = 18
    """The runs that get its usage."""
    DESCENDANT = 19
    """One for each child that has children. A run inherits those of a descendant that is removed."""
    ENDS_LEFT = 24
    """How many of the runs that it waits for must still end, and 1 if a failure wakes it earlier or else 0."""
    COLLECTS = 57
    """One for each `AddOutput.collects`: its numbers, a bar, and its `collects_until`."""
    COUNTED_BY = 20
    """The descendants whose usage is added to its own when that is read."""
    COUNTS_FOR = 21
    """The reverse of that. Only 0 if it has children and counts for no ancestor."""
    OLDEST_READ = 22
    """The seq of the oldest state from before its start that it has read."""
    GAVE_UP = 29
    """Its number of retries when it last ended with `GiveUp`."""
    OVERTAKEN = 61
    """How many runs with a higher priority were claimed while it had waited longest."""
    OPTIONS = 45
    """The digest of the options with which it was started."""
    MET = 40
    """One for each condition that was met: its text, with the time in the place of its last field."""
    HUNG_STEPS = 63
    """The fields of each `HungStep` whose end was asked for."""
    UPLOADED_AT = 23
    """The times at which it has last stored chunks."""
    UPLOADED = 31
    """The positions of the payloads that it has last created."""
    LINK = 60
    """The fields of its `Link`."""


class Link(NamedTuple):
    """What a run had when it last continued as a successor (`chains.py`). The order is part of the stored format.

    Attributes:
        last_number: its children up to this number belong to earlier links.
        number: how many links there were before this one.
        removed_seq: the output up to this event has been removed.
        older_seq, older_bytes: the end and the size of the output that is removed next.
    """

    last_number: int = 0
    number: int = 0
    created_unix_ms: int = 0
    claims: int = 0
    retries: int = 0
    outputs: int = 0
    output_bytes: int = 0
    removed_seq: int = 0
    older_seq: int = 0
    older_bytes: int = 0


FIRST_LINK: Final = Link()


class OutputKind(enum.IntEnum):
    """The kinds of output events. The numbers are part of the stored format and of the wire format."""

    VALUE = 1
    RESET = 2
    USAGE = 3


class OutputEvent(NamedTuple):
    """Something that a run has emitted.

    Attributes:
        step: identifies the step within the run. Outside a step it identifies the event, and `attempt` is 0.
        value: JSON text; empty for a reset.
    """

    kind: OutputKind
    step: str
    attempt: int
    value: bytes


class Message(NamedTuple):
    """A message in an inbox. `taker` names the step that has taken it.

    Until then, `taker` is empty, or the `address` of the only run that may take it. The key of such a message begins
    with that address too, and it counts as taken once that run can no longer take it.
    """

    number: int
    namespace: str
    agent: str
    key: str
    actor: str
    sent_unix_ms: int
    value: bytes
    taker: str = ""
    taken_unix_ms: int = 0

    @property
    def is_for_one_run(self) -> bool:
        return self.key.startswith("\t")


def address(run: int) -> str:
    """Return what marks the messages for the run with this number. No client's key and no step's name has a tab."""
    return f"\t{run}\t"


class Schedule(NamedTuple):
    """A schedule. `due_unix_ms` is its next time, and `last_run` the number of the newest run that it has started."""

    number: int
    namespace: str
    agent: str
    name: str
    workflow: str
    arguments: bytes
    cron: str
    timezone: str
    actor: str
    due_unix_ms: int
    last_run: int = 0
    tags: tuple[str, ...] = ()
    priority: int = 0


class Reach(enum.IntEnum):
    """Which of the descendants that are planned for later a cancel reaches. The numbers are stored."""

    NO_PLANNED = -1
    OWN_PLANNED = 0
    """Those that aren't behind a run that has ended."""
    ALL = 1


class PendingCancel(NamedTuple):
    """A cancel that has yet to reach the children of a run whose numbers are above `after` and at most `upto`."""

    parent: int
    why: Cancel
    is_forced: bool
    after: int
    upto: int
    reach: Reach = Reach.OWN_PLANNED


class WorkflowEvent(NamedTuple):
    """A command has changed rows of workflows, and `hash` covers the changes. Only the newest such event is stored."""

    position: int
    hash: bytes
    time_unix_ms: int
    actor: str = ""

    def digest(self) -> bytes:
        return hash_parts(b"workflows" + pack_u64(self.time_unix_ms), self.actor.encode(), self.hash)


class Work(NamedTuple):
    """Selects what a worker executes: these workflows, of the agent with a name, or else of those with a prefix.

    `run` is the number of the only run that a caller of `Agent.run` executes, or 0. `lacks_journal`: the worker is
    of 0.4.0 or before, and could repeat the steps of a run that a later one has claimed, so it gets no such run.
    """

    namespace: str
    workflows: Sequence[str]
    prefix: str
    agent: str
    run: int = 0
    lacks_journal: bool = False

    def covers(self, run: RunRecord) -> bool:
        """Return whether the run belongs to one of these agents, for which the worker's rights were checked."""
        is_own = run.agent == self.agent if self.agent else run.agent.startswith(self.prefix)
        return is_own and run.namespace == self.namespace


class WorkflowTables(Protocol):
    """The tables of workflows. Before `create`, they are empty."""

    woken: int
    """How many runs the command has woken because other runs have ended. `end_command` sets it to 0."""

    @property
    def permits(self) -> PermitTables: ...

    @property
    def exist(self) -> bool:
        """Whether `create` was ever called."""
        ...

    def create(self) -> None:
        """Record that workflows are in use."""
        ...

    def link_runs(self) -> None:
        """Add the links that runs from before peer version 1.8 lack. Only the first call has an effect."""
        ...

    @property
    def is_paused(self) -> bool:
        """Whether the store was restored, and its runs have not been resumed."""
        ...

    def set_paused(self, *, is_paused: bool) -> None: ...

    @property
    def last_number(self) -> int:
        """The highest number that a run, message or schedule has had."""
        ...

    def next_number(self) -> int:
        """Return a number that no run, message or schedule has had."""
        ...

    def end_command(self, position: int) -> bytes | None:
        """Return a hash of the changes since the last call, whose event gets this position; None if there were none."""
        ...

    def run(self, target: Target, run_id: str) -> RunRecord | None: ...

    def run_numbered(self, number: int) -> RunRecord | None: ...

    def run_with_token(self, token: str) -> RunRecord | None: ...

    def newest_like(self, target: Target, fingerprint: bytes, due_unix_ms: int | None = None) -> RunRecord | None:
        """Return the oldest unended run of an agent with this fingerprint, or else the newest ended one.

        Runs that are planned for a time after `due_unix_ms` are left out.
        """
        ...

    def unended(self, target: Target, limit: int) -> Sequence[RunRecord]:
        """Return the unended runs of an agent: first the one that has the turn, then the others by due time."""
        ...

    def fruitless_run(self, target: Target) -> RunRecord | None:
        """Return the running run of an agent if it has been recovered since it last completed a step."""
        ...

    def has_runs(self, target: Target) -> bool: ...

    def count_unended(self, target: Target) -> int: ...

    def last_due_unix_ms(self, target: Target) -> int:
        """Return the latest due time among the runs of an agent that are queued without a delay."""
        ...

    def ready_of(self, target: Target) -> RunRecord | None:
        """Return the run of an agent that has a `ready_unix_ms`."""
        ...

    def ready(
        self, work: Work, until_unix_ms: int, limit: int, now_unix_ms: int = 0, *, begun_first: bool = False
    ) -> Sequence[RunRecord]:
        """Return the runs that can be claimed, with timers up to a time; those that are ready longest first.

        `now_unix_ms` decides which reservations have run out. With `begun_first`, new runs get only the places that
        are left by those that have begun. A successor counts as new until its first claim.
        """
        ...

    def urgent(self, work: Work, until_unix_ms: int, limit: int, now_unix_ms: int) -> Sequence[RunRecord]:
        """As `ready` with `begun_first`, but only runs with a priority, the highest first."""
        ...

    def claimed(self, work: Work, holder: str, claim: str) -> Sequence[RunRecord]:
        """Return the running runs that a request has claimed."""
        ...

    def recovered_of(self, work: Work, holder: str) -> Sequence[RunRecord]:
        """Return the runs that a worker executes, and that have been recovered since they last completed a step."""
        ...

    def is_busy(self, holder: str) -> bool:
        """Return whether a worker executes any run."""
        ...

    def note_end(self, run: RunRecord, status: RunStatus) -> None:
        """Count the end of a run for the node's metrics. This is no part of the state."""
        ...

    def note_lost_worker(self, run: RunRecord, *, has_expired: bool) -> None:
        """Remember for the node's log that the lease of a running run has ended. This is no part of the state."""
        ...

    def mark(self, number: int, kind: Mark) -> Sequence[int]: ...

    def marked(self, target: Target, kind: Mark) -> Sequence[int]:
        """Return the numbers of an agent's runs that have a mark, in ascending order."""
        ...

    def add_collected(self, run: RunRecord, children: Sequence[int], until: str) -> None:
        """Add a `Mark.COLLECTS`, and remove those of the run that are over."""
        ...

    def collectors(self, target: Target) -> Sequence[RunRecord]:
        """Return the parents that have yet to read the result of an ended run of an agent."""
        ...

    def save_mark(self, run: RunRecord, kind: Mark, numbers: Sequence[int]) -> None:
        """Replace a mark of a run, or remove it if there are no numbers."""
        ...

    def link_to_ancestor(self, run: RunRecord) -> None:
        """Make a run a `Mark.DESCENDANT` of its nearest ancestor that is still stored."""
        ...

    def linked_descendants(self, number: int, after: int, upto: int, limit: int) -> Sequence[int]:
        """Return a run's lowest marks of the kind `DESCENDANT` in a range. Those runs may have been removed."""
        ...

    def unended_children(self, parent: int, after: int, upto: int, limit: int) -> Sequence[int]:
        """Return the lowest numbers of a run's unended children that are above `after` and at most `upto`."""
        ...

    def first_pending_cancel(self, parent: int = 0) -> PendingCancel | None: ...

    def save_pending_cancel(self, pending: PendingCancel) -> None: ...

    def remove_pending_cancel(self, pending: PendingCancel) -> None: ...

    def pending_wakes(self, limit: int) -> Sequence[tuple[str, int]]:
        """Return the namespaces and numbers of the first runs whose end has yet to wake some of their waiters."""
        ...

    def save_pending_wake(self, namespace: str, number: int) -> None: ...

    def remove_pending_wake(self, number: int) -> None: ...

    def ended(
        self, before_unix_ms: int, limit: int, *, with_output: bool = False, keeps_needed: bool = False
    ) -> Sequence[RunRecord]:
        """Return runs that ended before a time, the oldest first.

        `keeps_needed` leaves out the output of failed runs, the children of the present link of open and failed runs,
        and a run without a parent whose descendants continue.
        """
        ...

    def save_run(self, run: RunRecord) -> None: ...

    def remove_run(self, run: RunRecord) -> None:
        """Remove a run with its texts and output."""
        ...

    def remove_agent(self, target: Target) -> Sequence[int]:
        """Remove all rows of an agent, and return the numbers of its runs that other runs wait for."""
        ...

    def count_rows(self, target: Target, limit: int) -> int:
        """Count an agent's runs, output events, messages and schedules. The count stops at `limit`."""
        ...

    def keys_of(self, target: Target, limit: int) -> Sequence[str]:
        """Return what identifies the requests that made an agent's newest runs and messages."""
        ...

    def add_release(self, target: Target, time_unix_ms: int) -> None:
        """Record that a row of an agent has stopped referring to payloads, so that an erasure still finds these."""
        ...

    @property
    def may_have_budgets(self) -> bool:
        """False only if there is no budget. It saves queries, and may differ among replicas."""
        ...

    def budget(self, number: int) -> Budget | None: ...

    def budgeted_runs(self, target: Target) -> Sequence[int]:
        """Return the runs of an agent whose budget can run out before those of their ancestors."""

    def save_budget(self, budget: Budget) -> None: ...

    def remove_budget(self, number: int) -> None: ...

    def text(self, number: int, which: Text) -> bytes:
        """Return a text of a run; empty if it has none."""
        ...

    def save_text(self, number: int, which: Text, text: bytes) -> None: ...

    def waits(self, number: int) -> Sequence[Wait]: ...

    def save_waits(self, run: RunRecord, waits: Sequence[Wait]) -> None:
        """Replace the waits of a run."""
        ...

    def end_waits(self, number: int) -> None:
        """Remove the waits of a run, except for its conditions."""
        ...

    def remove_kinds(self, number: int, *kinds: WaitKind | Mark) -> None: ...

    def add_condition(self, run: RunRecord, text: str) -> None:
        """Let a run wait for a condition, and forget when that was met before."""
        ...

    def mark_met(self, run: RunRecord, text: str, time_unix_ms: int) -> None:
        """End the wait for a condition, and keep the time."""
        ...

    def remove_wait(self, number: int, wait: Wait) -> None: ...

    def waiting_for(self, namespace: str, wait: Wait, limit: int) -> Sequence[RunRecord]:
        """Return the oldest runs that wait for something."""
        ...

    def add_output(self, number: int, seq: int, event: OutputEvent) -> None: ...

    def add_usage(self, target: Target, workflow: str, time_unix_ms: int, figures: Mapping[str, float]) -> None:
        """Add to what an agent has used for a workflow in one minute. It stays for a day, even after a deletion."""
        ...

    def erase_usage(self, target: Target) -> None:
        """Remove those sums of an agent, since the names of its figures are its data too."""
        ...

    def has_output(self, number: int, step: str, kind: OutputKind) -> bool: ...

    def remove_output(self, number: int, step: str | None = None) -> None:
        """Remove all output of a run, or only the values of one step."""
        ...

    def remove_output_upto(self, number: int, seq: int) -> None: ...

    def message(self, target: Target, key: str) -> Message | None: ...

    def first_message(self, target: Target) -> Message | None:
        """Return the oldest message that is not taken, and is for any run or for the one that has the turn."""
        ...

    def count_messages(self, target: Target, taker: str = "") -> int:
        """Count the messages that wait for any run, or for the one with this address."""
        ...

    def taken_by(self, target: Target, taker: str) -> Message | None: ...

    def taken(self, before_unix_ms: int, limit: int) -> Sequence[Message]:
        """Return messages that were taken before a time, the oldest first."""
        ...

    def save_message(self, message: Message) -> None: ...

    def remove_message(self, message: Message) -> None: ...

    def save_hung_steps(self, run: RunRecord, numbers: Sequence[int]) -> None:
        """Save that mark, and wake the stream of the run's worker."""
        ...

    def schedule(self, target: Target, name: str) -> Schedule | None: ...

    def count_schedules(self, target: Target) -> int: ...

    def save_schedule(self, schedule: Schedule) -> None: ...

    def remove_schedule(self, schedule: Schedule) -> None: ...


def link_of(rows: WorkflowTables, run: RunRecord) -> Link:
    """Return the present link of a run. A continuation counts as a claim, so most runs need no look-up."""
    return Link(*rows.mark(run.number, Mark.LINK)) if run.claims > 1 else FIRST_LINK


def check_figures(field: str, text: bytes) -> dict[str, float]:
    """Return the numbers of a JSON object by their names, or raise `Invalid`."""
    check_value(field, text)
    figures = orjson.loads(text)
    if not isinstance(figures, dict) or any(type(amount) not in (int, float) for amount in figures.values()):
        raise Invalid(f"{field} must be an object of numbers", metadata={"field": field})
    for name in figures:
        check_label(field, name)
    return figures


def check_agent(target: Target) -> None:
    """Raise `Invalid` unless this names an agent that can have runs, an inbox and schedules."""
    checks.check_target(target)
    if target.branch != MAIN or target.agent.startswith((QUESTIONS, PAUSES)):
        raise Invalid(
            "runs, messages and schedules belong to an agent itself, and not to one of its branches or questions",
            metadata={"field": "agent"},
        )


def check_label(field: str, label: str) -> None:
    """Raise `Invalid` unless an id, key or name is printable text of a limited length."""
    checks.check_bytes(field, label.encode(), limits.RUN_LABEL_BYTES)
    if not label or not label.isprintable():
        raise Invalid(
            f"{field} must be printable text, and not empty", reason=Reason.INVALID_NAME, metadata={"field": field}
        )


def check_value(field: str, text: bytes, depth_limit: int = limits.JSON_DEPTH) -> None:
    """Raise `Invalid` unless this is JSON text within the limits for arguments, results, messages and output."""
    checks.check_bytes(field, text, limits.RUN_VALUE_BYTES)
    parse_json(text, field, depth_limit=depth_limit)
    checks.check_count("payloads", len(find_payload_ids(text)), limits.MUTATION_PAYLOADS)


def check_numbers(**numbers: int) -> None:
    """Raise `Invalid` if a time or a count is too large to be stored."""
    for field, number in numbers.items():
        checks.check_number(field, number, limits.RUN_NUMBER_MAX)
