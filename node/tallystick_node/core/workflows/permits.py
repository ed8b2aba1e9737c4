"""Limits across workers: who holds a permit, who waits for one, and whose turn is next.

A permit is a row, and only rows are counted. A waiter whose turn has come gets an offer, which it takes by asking
again. An offer that isn't taken lapses, so a waiter without a worker never holds a permit for long.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec import Struct

from tallystick._model import limit as bounds
from tallystick.errors import Invalid, QuotaExceeded, Reason
from tallystick_node.core import checks, leases, limits
from tallystick_node.core.hashing import hash_parts
from tallystick_node.core.idempotency import is_first_attempt, note_attempt
from tallystick_node.core.leases import LeaseChange, LeaseEvent
from tallystick_node.core.logs import DeletedEvent
from tallystick_node.core.steps import StepResult
from tallystick_node.core.types import MAIN, Applied, Target
from tallystick_node.core.workflows.permit_circles import awaited_by, is_circle
from tallystick_node.core.workflows.permit_records import Permit, PermitState, QueueTimes
from tallystick_node.core.workflows.priorities import front_waiters, next_waiter
from tallystick_node.core.workflows.queues import make_due
from tallystick_node.core.workflows.records import RunRecord, RunStatus, check_label, check_numbers

if TYPE_CHECKING:
    from tallystick_node.core.state_machine import Tables

_TIMER_DELAY_MS: Final = 20
"""A grant that comes this late still counts from the time at which it was due, or timers would lower the rate."""
_SLICES: Final = 60
"""The grants of a period are stored as this many sums, which can cost a busy limit one such share of its rate."""
_STAYING_WAITERS: Final = 8
"""So many waiters at the front keep their workers after a missed turn, since their replay may outlast any offer."""


class AskPermit(Struct, frozen=True):
    """Take a permit or a place in its queue. `AskPermitRequest` in `permit.proto` explains the fields."""

    time_unix_ms: int
    target: Target
    epoch: int
    call: str
    limit: str
    key: str
    concurrency: int
    interval_ns: int
    units: int
    outlasts_lease: bool
    around: tuple[int, ...]
    idempotency_key: str
    is_repeated: bool = False
    period_ms: int = 0
    period_units: int = 0

    def check(self) -> None:
        _check_lease(self.target, self.epoch)
        check_label("limit", self.limit)
        check_label("idempotency_key", self.idempotency_key)
        checks.check_bytes("call", self.call.encode(), 2 * limits.RUN_LABEL_BYTES)
        checks.check_bytes("key", self.key.encode(), bounds.LIMIT_NAME_BYTES)
        checks.check_number("concurrency", self.concurrency, bounds.LIMIT_CONCURRENCY)
        checks.check_number("interval_ns", self.interval_ns * max(1, self.units), bounds.LIMIT_PERIOD_S * 10**9)
        checks.check_count("around", len(self.around), bounds.LIMIT_CONCURRENCY)
        checks.check_number("period_ms", self.period_ms, bounds.LIMIT_PERIOD_S * 1000)
        check_numbers(units=self.units, period_units=self.period_units, around=max(self.around, default=0))


class ReleasePermit(Struct, frozen=True):
    """Give up a permit or a place in a queue, if it still exists."""

    time_unix_ms: int
    target: Target
    epoch: int
    number: int

    def check(self) -> None:
        _check_lease(self.target, self.epoch)
        check_numbers(number=self.number)


class SetAwaitedRuns(Struct, frozen=True):
    """Store which runs the holder of a permit waits for."""

    time_unix_ms: int
    target: Target
    epoch: int
    number: int
    runs: tuple[int, ...]

    def check(self) -> None:
        _check_lease(self.target, self.epoch)
        check_numbers(number=self.number, runs=max(self.runs, default=0))
        checks.check_count("runs", len(self.runs), limits.RUN_CALLS)


class ServeWaiters(Struct, frozen=True):
    """Make the grants that a rate allows by now, and let old offers lapse."""

    time_unix_ms: int

    def check(self) -> None:
        """Only a node makes this command."""


class PermitResult(NamedTuple):
    """The caller's row after a command. With `is_circle`, it could never have got a permit, and has no row."""

    permit: Permit | None = None
    should_stay: bool = False
    is_circle: bool = False


def ask(tables: Tables, command: AskPermit) -> Applied:
    rows, target, now = tables.workflows.permits, command.target, command.time_unix_ms
    leases.check_epoch(tables, target, command.epoch)
    queue = hash_parts(b"limit", target.namespace.encode(), command.limit.encode(), command.key.encode())[:16]
    own = next((each for each in rows.of_call(target, command.call) if each.queue == queue), None)
    if not is_first_attempt(tables, command.idempotency_key, subject := ("permit", *target)):
        return Applied(PermitResult(own))
    if (known := own or rows.place_of(target, queue, command.around)) is None:
        _check_room(tables, command, queue)
    if command.is_repeated:
        note_attempt(tables, command.idempotency_key, subject)
    if known is not None and known.state is PermitState.HELD:
        return Applied(PermitResult(known))
    tables.workflows.create()
    tables.workflows.link_runs()
    permit = _waiter(tables, command, queue, known.number if known else tables.workflows.next_number())
    is_offered = known is not None and known.state is PermitState.OFFERED and not _has_lapsed(known, now)
    if not (is_offered and known is not None and _covers(known, permit)):
        rows.save(permit)
        _serve(tables, queue, now, permit)
        is_offered = (rows.numbered(permit.number) or permit).state is PermitState.OFFERED
    if is_offered:
        rows.save(permit := permit._replace(state=PermitState.HELD))
        _serve(tables, queue, now, permit)
        return Applied(PermitResult(permit))
    if is_circle(tables, permit):
        rows.remove(permit)
        return Applied(PermitResult(is_circle=True))
    is_late = known is not None and known.state is not PermitState.WAITING
    front = front_waiters(tables.workflows, queue, _STAYING_WAITERS) if is_late else ()
    return Applied(PermitResult(permit, should_stay=permit in front))


def release(tables: Tables, command: ReleasePermit) -> Applied:
    if (permit := _own(tables, command)) is not None:
        tables.workflows.permits.remove(permit)
    return Applied(PermitResult())


def set_awaited(tables: Tables, command: SetAwaitedRuns) -> Applied:
    if (permit := _own(tables, command)) is not None and permit.state is PermitState.HELD:
        tables.workflows.permits.save(permit._replace(awaited=command.runs))
        _wake_circles(tables, command.runs, command.time_unix_ms)
    return Applied(PermitResult())


def serve_waiters(tables: Tables, command: ServeWaiters) -> Applied:
    rows = tables.workflows.permits
    rows.changed.update(rows.due_queues(command.time_unix_ms, limits.RUNS_WOKEN_AT_ONCE))
    return Applied(PermitResult())


def follow(tables: Tables, applied: Applied, now: int) -> None:
    """Remove the permits whose step, lease or agent a command has ended, and serve the queues that have changed."""
    rows, step = tables.workflows.permits, applied.outcome
    for event in applied.events:
        if isinstance(event, DeletedEvent):
            for permit in rows.of_agent(event.target):
                rows.remove(permit)
        elif isinstance(event, LeaseEvent) and event.change is not LeaseChange.ACQUIRED:
            _follow_lease(tables, event, now)
    if applied.events and isinstance(step, StepResult) and step.end is not None:
        for permit in rows.of_call(step.end.target, step.record.name):
            rows.remove(permit)
    for queue in sorted(rows.changed):
        _serve(tables, queue, now)


def _follow_lease(tables: Tables, ended: LeaseEvent, now: int) -> None:
    rows = tables.workflows.permits
    if not (rows.count_of(ended.target) or rows.awaiting):
        return
    run = _run_under(tables, ended.target, ended.epoch)
    for permit in rows.of_agent(ended.target):
        if not permit.run or permit.state is PermitState.HELD:
            if not permit.outlasts_lease:
                rows.remove(permit)
        elif run is None:  # Another client had the lease while the run was suspended.
            continue
        elif run.status is not RunStatus.WAITING:
            rows.save(permit._replace(state=PermitState.ABSENT))
        elif permit.epoch != ended.epoch:  # Its code no longer asks for it.
            rows.remove(permit)
        elif permit.state is not PermitState.WAITING:  # Its turn came while the run was being suspended.
            _wake(tables, permit, permit.state, now, since_unix_ms=permit.since_unix_ms)
    if rows.awaiting and run is not None and run.parent:
        _wake_circles(tables, awaited_by(tables, run.number), now)


def _serve(tables: Tables, queue: bytes, now: int, latest: Permit | None = None) -> None:
    """Make offers to the first waiters, and store when to do so again. `latest` has just asked."""
    rows, due = tables.workflows.permits, list[int]()
    times = rows.times(queue) or QueueTimes(queue)
    if (ahead_ms := times.served_unix_ms - now) > limits.PERMIT_CLOCK_AHEAD_MS:
        granted_unix_us = min(times.granted_unix_us, now * 1000)
        times = times._replace(granted_unix_us=granted_unix_us, kept_until_unix_ms=times.kept_until_unix_ms - ahead_ms)
        times = times._replace(recent=tuple((at_unix_ms - ahead_ms, units) for at_unix_ms, units in times.recent))
    for offer in (offers := rows.in_state(queue, PermitState.OFFERED, limits.RUNS_WOKEN_AT_ONCE)):
        if _has_lapsed(offer, now):
            _pass_over(tables, offer, now)
            times = _after_lapse(times, offer, now)
        due.append(_lapses_unix_ms(offer))
    due = [each for each in due if each > now] or [now] * (len(offers) == limits.RUNS_WOKEN_AT_ONCE)
    while waiters := rows.in_state(queue, PermitState.WAITING, 1):
        first = next_waiter(tables.workflows, waiters[0])
        first = latest = _with_numbers_of(tables, first, latest or first)
        if first.concurrency and rows.count_given(queue) >= first.concurrency:
            break
        free_unix_us = _free_unix_us(times, first) if first.interval_ns else 0
        if free_unix_us > now * 1000 or tables.workflows.woken >= limits.RUNS_WOKEN_AT_ONCE:
            due.append(max(now, -(-free_unix_us // 1000)))
            break
        if first.interval_ns:
            was_due = free_unix_us >= max(first.since_unix_ms, now - _TIMER_DELAY_MS) * 1000
            times = _after_grant(times, first, free_unix_us if was_due else now * 1000)
        if first.number != waiters[0].number:
            rows.overtake(waiters[0].number)
        due.append(_lapses_unix_ms(_wake(tables, first, PermitState.OFFERED, now)))
    if times.kept_until_unix_ms + limits.PERMIT_CLOCK_AHEAD_MS > now:  # The margin saves a busy limit that command.
        due.append(times.kept_until_unix_ms + limits.PERMIT_CLOCK_AHEAD_MS)
    rows.save_times(times._replace(served_unix_ms=now, due_unix_ms=min(due, default=0)))
    rows.changed.discard(queue)


def _with_numbers_of(tables: Tables, waiter: Permit, latest: Permit) -> Permit:
    """Expect a suspended waiter to return with the latest numbers, as it does after a deploy.

    That only decides when it gets an offer. Its concurrency is never lowered, since it might then get none.
    """
    concurrency = latest.concurrency and waiter.concurrency and max(latest.concurrency, waiter.concurrency)
    changed = waiter._replace(concurrency=concurrency, **{name: getattr(latest, name) for name in _RATE})
    run = tables.workflows.run_numbered(waiter.run) if changed != waiter else None
    if run is None or run.status is RunStatus.RUNNING:
        return waiter
    tables.workflows.permits.save(changed)
    return changed


def _covers(offer: Permit, asked: Permit) -> bool:
    """Return whether an offer was made by numbers that are at least as strict as those of the request."""
    has_room = not asked.concurrency or 0 < offer.concurrency <= asked.concurrency
    return has_room and offer.units >= asked.units and offer.interval_ns >= asked.interval_ns


def _pass_over(tables: Tables, offer: Permit, now: int) -> None:
    """Let an offer lapse. If no worker has taken its run, other workflows need not wait for more such runs either."""
    rows, run = tables.workflows.permits, tables.workflows.run_numbered(offer.run)
    _wake(tables, offer, PermitState.ABSENT, now)
    if run is not None and run.status is RunStatus.QUEUED and rows.has_other_waiter(offer.queue, offer.workflow):
        left = max(0, limits.RUNS_WOKEN_AT_ONCE - tables.workflows.woken)
        for waiter in rows.in_state(offer.queue, PermitState.WAITING, left):
            if waiter.workflow != offer.workflow:
                break
            _wake(tables, waiter, PermitState.ABSENT, now)


def _wake(tables: Tables, permit: Permit, state: PermitState, now: int, *, since_unix_ms: int = 0) -> Permit:
    """Give a waiter a state in which it has to ask again."""
    rows = tables.workflows
    rows.permits.save(permit := permit._replace(state=state, since_unix_ms=since_unix_ms or now))
    rows.woken += 1
    if (run := rows.run_numbered(permit.run)) is not None and run.status is RunStatus.WAITING:
        make_due(tables, run, now)
    return permit


def _free_unix_us(times: QueueTimes, waiter: Permit) -> int:
    """Return when the last grant has been paid for, and the last period has space for the units of a waiter."""
    paid_unix_us, space = times.granted_unix_us + _cost_us(times.units, waiter), waiter.period_units - waiter.units
    if waiter.units > 1:  # The spacing always leaves space for one unit.
        for at_unix_ms, units in reversed(times.recent):
            if (space := space - units) < 0:
                return max(paid_unix_us, (at_unix_ms + waiter.period_ms) * 1000)
    return paid_unix_us


def _after_grant(times: QueueTimes, permit: Permit, at_unix_us: int) -> QueueTimes:
    at_unix_ms, slice_ms = at_unix_us // 1000, permit.period_ms // _SLICES + 1
    recent = [each for each in times.recent if each[0] + permit.period_ms > at_unix_ms]
    earlier = recent.pop()[1] if recent and recent[-1][0] // slice_ms >= at_unix_ms // slice_ms else 0
    recent.append((at_unix_ms, earlier + permit.units))
    kept_until_unix_ms = at_unix_ms + max(permit.period_ms, _cost_us(permit.units, permit) // 1000)
    return QueueTimes(times.queue, at_unix_us, permit.units, kept_until_unix_ms, recent=tuple(recent))


def _after_lapse(times: QueueTimes, offer: Permit, now: int) -> QueueTimes:
    """Take back the last grant if it was this offer and still delays the next one, since no call has used it."""
    is_last = times.units == offer.units and times.granted_unix_us <= offer.since_unix_ms * 1000 < now * 1000
    if not (is_last and times.recent) or times.granted_unix_us + _cost_us(offer.units, offer) <= now * 1000:
        return times
    *earlier, (at_unix_ms, units) = times.recent
    return times._replace(units=0, recent=(*earlier, (at_unix_ms, units - offer.units)))


def _cost_us(units: int, judged: Permit) -> int:
    return min(units * judged.interval_ns // 1000, bounds.LIMIT_PERIOD_S * 10**6)


def _lapses_unix_ms(offer: Permit) -> int:
    return offer.since_unix_ms + (bounds.RATE_GRANT_MS if offer.interval_ns else limits.PERMIT_OFFER_MS)


def _has_lapsed(offer: Permit, now: int) -> bool:
    return not offer.since_unix_ms - limits.PERMIT_CLOCK_AHEAD_MS <= now < _lapses_unix_ms(offer)


def _wake_circles(tables: Tables, awaited: Iterable[int], now: int) -> None:
    """Wake the waiters that a new wait for these runs has put into a circle. They get their refusal when they ask."""
    rows, seen = tables.workflows, set(awaited)
    left = sorted(seen)
    while left and len(seen) <= limits.CIRCLE_RUNS:
        if (run := rows.run_numbered(left.pop())) is not None:
            for permit in rows.permits.of_agent(run.target):
                if permit.state is PermitState.WAITING and is_circle(tables, permit):
                    _wake(tables, permit, PermitState.ABSENT, now)
            left += (below := [each for each in awaited_by(tables, run.number) if each not in seen])
            seen.update(below)


def _waiter(tables: Tables, command: AskPermit, queue: bytes, number: int) -> Permit:
    run = _run_under(tables, command.target, command.epoch)
    return Permit(
        number,
        queue,
        PermitState.WAITING,
        *command.target,
        run=run.number if run else 0,
        workflow=run.workflow if run else "",
        outlasts_lease=int(command.outlasts_lease and run is not None),
        since_unix_ms=command.time_unix_ms,
        **{name: getattr(command, name) for name in _AS_ASKED},
    )


_RATE: Final = ("interval_ns", "period_ms", "period_units")
_AS_ASKED: Final = ("call", "limit", "key", "epoch", "concurrency", "units", "around", *_RATE)


def _run_under(tables: Tables, target: Target, epoch: int) -> RunRecord | None:
    return next(
        (run for run in tables.workflows.unended(target, 1) if (run.epoch, MAIN) == (epoch, target.branch)), None
    )


def _own(tables: Tables, command: ReleasePermit | SetAwaitedRuns) -> Permit | None:
    leases.check_epoch(tables, command.target, command.epoch)
    permit = tables.workflows.permits.numbered(command.number)
    return permit if permit is not None and permit.target == command.target else None


def _check_lease(target: Target, epoch: int) -> None:
    checks.check_target(target)
    if not epoch:
        raise Invalid("a permit needs the epoch of a lease", metadata={"field": "epoch"})


def _check_room(tables: Tables, command: AskPermit, queue: bytes) -> None:
    rows = tables.workflows.permits
    keys = rows.timed_queues if command.interval_ns and rows.times(queue) is None else 0
    for count, most, what in (
        (rows.count_of(command.target), limits.PERMITS_OF_RUN, "permits that this run holds or waits for"),
        (rows.count, limits.PERMITS, "holders and waiters at all limits"),
        (keys, limits.RATE_KEYS, "limits and keys whose rate is being counted"),
    ):
        if count >= most:
            raise QuotaExceeded(
                f"limit {command.limit!r} takes no further request, since there are {most} {what}, the maximum",
                reason=Reason.PERMIT_QUOTA,
                metadata={"limit": str(most)},
            )
