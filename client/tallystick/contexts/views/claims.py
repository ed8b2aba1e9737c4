"""Exclusive claims of tasks, stored in the replicated log: one client at a time holds a task, even in a partition.

`workflows/claim_table.py` stores them.

- A claim expires. Its holder counts `ttl_s` on its monotonic clock from before the request, and should check `is_held`
  before each exclusive step. Others treat the claim as expired when their clock is `MARGIN_S` past `until_unix_ms`. So
  two clients can hold a task at once only if their clocks differ by more than that.
- If even that must do no harm, use `epoch` as a fencing token: it rises with each new claim of a task, so the resource
  can refuse lower ones. Renewing keeps it.
- The holder is one program, not an actor: neither two programs with the same actor nor two coroutines of one program
  share a claim. With a local store the holder's id is kept there, so a program that is started again can claim its task
  at once, with a higher epoch.
- A claim inside a step names its attempt, so that a later attempt at the same call can take the task at once.
- Claims are committed, but a task's status is merged, so a client may claim a task before it learns that it was done.
  `finish` prevents that: it sets `until_unix_ms` to `NEVER`, and the task can't be claimed again.
- A claim whose response was lost (`Undecided`) can be repeated through the same board; otherwise it expires.
- If the caller of `claim` is cancelled, there are no retries, and a claim that was committed nevertheless is released.
- If the caller of `release` is cancelled, the release finishes in the background.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import replace
from types import TracebackType
from typing import Final, Protocol, Self
from weakref import WeakValueDictionary

from msgspec import Struct

from tallystick import ops
from tallystick._common.cancellation import Background
from tallystick._connection.undecided_advice import AS_IT_IS, if_undecided
from tallystick._model.digests import digest_of
from tallystick._model.json import pointer
from tallystick._model.log import Operation
from tallystick.contexts.views.values import SAFE_INT, check_text
from tallystick.errors import Conflict, Invalid, Reason, StaleOwner
from tallystick.runs.log import AgentLog
from tallystick.runs.scope import CURRENT
from tallystick.workflows.claim_table import (
    NEVER,
    ClaimChange,
    ClaimInfo,
    ClaimsLog,
    ClaimTable,
    check_task_name,
    entry,
    raise_claimed,
)
from tallystick.workflows.store import WorkflowStore

MAX_TTL_S: Final = 24 * 3600.0
"""Longest duration of a claim, in seconds. It can be renewed."""

_UNREACHED_SEQ: Final = 2**53 - 1
_LET_EXPIRE: Final = "The claim expires by itself. To end it sooner, call the board's `release` with its epoch."


class Clocks(Protocol):
    """Clocks of this machine."""

    def clock(self) -> float:
        """Return a monotonic time in seconds."""

    def unix_ms(self) -> int:
        """Return the time in milliseconds since 1970."""


class Claim:
    """A claim held by this program. Created by `BoardView.claim`; `async with` releases it.

    Attributes:
        task: name of the task.
        epoch: fencing token, higher than in every earlier claim of the task.
    """

    def __init__(self, claims: Claims, task: str, epoch: int, ends_at_s: float) -> None:
        self.task = task
        self.epoch = epoch
        self._claims = claims
        self._ends_at_s = ends_at_s
        self._is_over = False

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.release()

    def __repr__(self) -> str:
        return f"Claim({self.task!r}, epoch={self.epoch}, remaining_s={self.remaining_s:.1f})"

    @property
    def remaining_s(self) -> float:
        """Seconds until the claim ends, by this machine's monotonic clock; 0 if it has ended."""
        return 0.0 if self._is_over else max(0.0, self._ends_at_s - self._claims.clocks.clock())

    @property
    def is_held(self) -> bool:
        """Whether the claim has not ended, so that no other client can hold the task."""
        return self.remaining_s > 0

    async def renew(self, *, ttl_s: float = 30.0, timeout_s: float | None = None) -> None:
        """Extend the claim to `ttl_s` seconds from now, even if it has expired and nobody else claimed the task.

        Raises:
            StaleOwner: another client claimed the task, or it was released or finished.
            Unavailable: no majority answers; the claim still ends at its old time.
            Undecided: the claim may have been renewed.
        """
        if self._is_over:
            raise StaleOwner(f"the claim of {self.task!r} was released by this client", metadata={"task": self.task})
        ends_at_s = self._claims.clocks.clock() + _checked_ttl(ttl_s)
        try:
            await self._claims.renew(self, ttl_s, timeout_s)
        except StaleOwner:
            self.end()
            raise
        self._ends_at_s = ends_at_s

    async def finish(self, *, timeout_s: float | None = None) -> None:
        """Mark the task as finished, so that it can't be claimed again, and end this claim.

        Raises:
            StaleOwner: another client claimed the task meanwhile, or it was released; the work may be done twice.
            Unavailable: no majority answers; the claim is still held, until it expires.
            Undecided: the task may be finished. Calling this again is safe.
        """
        try:
            await self._claims.finish(self, timeout_s)
        except StaleOwner:
            self.end()
            raise
        self.end()

    async def release(self, *, timeout_s: float | None = None) -> bool:
        """Release the claim, so that others need not wait for its end. Return False if it was not held any more.

        This client treats the claim as released from the call on, whatever the result. If the caller is cancelled, the
        release finishes in the background.

        Raises:
            Unavailable: no majority answers; others can claim the task when the claim expires.
            Undecided: the claim may have been released.
        """
        was_over = self._is_over
        self.end()
        return False if was_over else await self._claims.release(self, timeout_s)

    def end(self) -> None:
        """End the claim locally, without a request."""
        self._is_over = True
        self._claims.forget(self)


class Attempt(Struct):
    """A running call of `claim`. `is_over`: its caller was cancelled, or it has returned."""

    is_over: bool = False
    of_step: tuple[int, ...] = ()

    def follows(self, held: ClaimInfo) -> bool:
        """Return whether an earlier attempt at the calling step has made a claim."""
        return held.attempt[:1] == self.of_step[:1] and held.attempt < self.of_step


class Claims:
    """The claims of one board, made by this program.

    Args:
        log: agent whose state contains them.
        holder: a unique id of this board.
        background: finishes and releases claims whose callers were cancelled.
        epoch_floor, runs: as for `ClaimTable`.
    """

    def __init__(
        self,
        log: ClaimsLog,
        clocks: Clocks,
        *,
        actor: str,
        holder: str,
        background: Background | None = None,
        epoch_floor: Callable[[int], int] = lambda _group: 0,
        runs: WorkflowStore | None = None,
    ) -> None:
        self._table = ClaimTable(log, epoch_floor, runs)
        self.clocks = clocks
        self._background = background or Background()
        self._log = log
        self._actor = actor
        self._holder = holder
        self._held: dict[str, Claim | Attempt] = {}
        """Claims held by this program, and running attempts, by task."""
        self._newest: WeakValueDictionary[str, Claim] = WeakValueDictionary()
        """The newest claim of each task, also if it has expired."""

    async def claim_or_release(self, task: str, ttl_s: float, timeout_s: float | None) -> Claim:
        """Claim a task; see `BoardView.claim`. If the caller is cancelled, the claim is released."""
        attempt = Attempt(of_step=_attempt_at_step())
        try:
            return await self._background.finish(self.claim(task, ttl_s, timeout_s, attempt), Claim.release)
        finally:
            attempt.is_over = True

    async def claim(self, task: str, ttl_s: float, timeout_s: float | None, attempt: Attempt | None = None) -> Claim:
        """Claim a task; see `BoardView.claim`."""
        _checked_ttl(ttl_s)
        attempt = attempt or Attempt()
        held = self._held.get(task)
        if isinstance(held, Claim) and held.is_held:
            await self._end_if_released(held, attempt, timeout_s)
            held = self._held.get(task)
        if isinstance(held, Claim) and held.is_held:
            raise_claimed(ClaimInfo(task, self._actor, self._holder, held.epoch, 0), "this program")
        if isinstance(held, Attempt) and not held.is_over:
            raise_claimed(ClaimInfo(task, self._actor, self._holder, 0, 0), "this program")
        self._held[task] = attempt
        try:
            claim = await self._claim(task, ttl_s, timeout_s, attempt)
        except BaseException:
            if self._held.get(task) is attempt:
                del self._held[task]
            raise
        if self._held.get(task) is attempt:  # else it was claimed again after this caller was cancelled
            self._held[task] = claim
        older = self._newest.setdefault(task, claim)
        if older.epoch < claim.epoch:
            older.end()  # the late answer to a renewal must not revive it
            self._newest[task] = claim
        return claim

    async def renew(self, claim: Claim, ttl_s: float, timeout_s: float | None) -> None:
        """Renew a claim; see `Claim.renew`."""

        def step(_: int, held: ClaimInfo | None) -> Operation:
            if (own := self._own(held, claim)).is_finished:
                raise StaleOwner(f"the task {claim.task!r} is finished", metadata={"task": claim.task})
            return entry(replace(own, until_unix_ms=self._end_of(ttl_s)))

        await self._step(claim.task, "renew", step, timeout_s)

    async def finish(self, claim: Claim, timeout_s: float | None) -> None:
        """Finish a task; see `Claim.finish`."""

        def step(_: int, held: ClaimInfo | None) -> Operation:
            return entry(replace(self._own(held, claim), until_unix_ms=NEVER))

        await self._step(claim.task, "finish", step, timeout_s)

    async def release(self, claim: Claim, timeout_s: float | None) -> bool:
        """Release a claim; see `Claim.release`."""

        def step(_: int, held: ClaimInfo | None) -> Operation | None:
            is_ours = held is not None and self._is(held, claim) and not held.is_finished
            return ops.delete(pointer(claim.task)) if is_ours else None

        return await self._background.complete(self._step(claim.task, "release", step, timeout_s)) is not None

    async def remove(self, task: str, timeout_s: float | None, *, epoch: int | None, key: str | None = None) -> bool:
        """End the claim with this epoch, or reopen a finished task without one; see `BoardView`."""
        if key and await self._was_used(key, task, timeout_s):
            return True

        def step(_: int, held: ClaimInfo | None) -> Operation | None:
            if held is None or (not held.is_finished if epoch is None else held.is_finished or held.epoch != epoch):
                return None
            return ops.delete(pointer(task))

        try:
            is_done = await self._table.change(task, "release" if epoch else "reopen", step, timeout_s, key) is not None
        except Invalid as error:
            if error.reason is not Reason.KEY_REUSED:
                raise
            is_done = True  # the first attempt arrived during this call
        own = self._held.get(task)
        if is_done and isinstance(own, Claim) and own.epoch == epoch:
            own.end()
        return is_done

    async def all(self, timeout_s: float | None) -> dict[str, ClaimInfo]:
        """Return all claims; see `BoardView.claims`."""
        return await self._table.all(timeout_s)

    def forget(self, claim: Claim) -> None:
        """Remove a claim that ended."""
        if self._held.get(claim.task) is claim:
            del self._held[claim.task]

    async def _end_if_released(self, claim: Claim, attempt: Attempt, timeout_s: float | None) -> None:
        """End a claim that another program has ended in the log, or that an earlier attempt at this step has left."""
        info = (await self.all(timeout_s)).get(claim.task)
        if info is None or not self._is(info, claim) or attempt.follows(info):
            claim.end()

    async def _claim(self, task: str, ttl_s: float, timeout_s: float | None, attempt: Attempt) -> Claim:
        ends_at_s = 0.0

        def step(epoch: int, held: ClaimInfo | None) -> Operation | None:
            nonlocal ends_at_s
            if attempt.is_over:
                return None
            if held is not None and not self._may_take(held, attempt):
                raise_claimed(held, held.who)
            ends_at_s = self.clocks.clock() + ttl_s
            return entry(ClaimInfo(task, self._actor, self._holder, epoch, self._end_of(ttl_s), None, attempt.of_step))

        epoch = await self._step(task, "claim", step, timeout_s)
        return Claim(self, task, epoch or 0, ends_at_s)

    async def _was_used(self, key: str, task: str, timeout_s: float | None) -> bool:
        """Return whether the log knows a key, by an append that is always refused, and so does not use it up."""
        try:
            await self._log.append(
                ops.delete(pointer(task)), expected_seq=_UNREACHED_SEQ, idempotency_key=key, timeout_s=timeout_s
            )
        except (Conflict, Invalid) as error:
            if error.reason not in (Reason.SEQ_CONFLICT, Reason.KEY_REUSED):
                raise
            return error.reason is Reason.KEY_REUSED
        raise AssertionError("an append beyond the end of the log was applied")

    async def _step(self, task: str, word: str, step: ClaimChange, timeout_s: float | None) -> int | None:
        """Do as `ClaimTable.change`, for a call that takes no key."""
        with if_undecided(_LET_EXPIRE if word == "release" else AS_IT_IS):
            return await self._table.change(task, word, step, timeout_s, None)

    def _may_take(self, held: ClaimInfo, attempt: Attempt) -> bool:
        if held.is_finished:
            return False
        return held.holder == self._holder or attempt.follows(held) or held.has_ended(self.clocks.unix_ms())

    def _own(self, held: ClaimInfo | None, claim: Claim) -> ClaimInfo:
        """Return the claim's entry, or raise `StaleOwner` if the log has another claim of the task."""
        if held is None or not self._is(held, claim):
            who = f"{held.who} has" if held is not None else "nobody has"
            raise StaleOwner(f"{who} claimed the task {claim.task!r}", metadata={"task": claim.task})
        return held

    def _end_of(self, ttl_s: float) -> int:
        return self.clocks.unix_ms() + int(ttl_s * 1000)

    def _is(self, held: ClaimInfo, claim: Claim) -> bool:
        return held.holder == self._holder and held.epoch == claim.epoch


def check_task(task: str, path: str) -> str:
    """Return a valid task name as a plain str.

    Raises:
        Invalid: `INVALID_NAME`, unless it has 1 to `TASK_CHARS` characters and no `/`.
    """
    return check_task_name(check_text(task, path))


def _checked_ttl(ttl_s: float) -> float:
    if not 0 < ttl_s <= MAX_TTL_S:
        raise Invalid(f"ttl_s must be greater than 0 and at most {MAX_TTL_S:.0f}", metadata={"field": "ttl_s"})
    return ttl_s


def _attempt_at_step() -> tuple[int, ...]:
    """Return a number for the calling step's call, followed by numbers that rise with each of its attempts."""
    scope = CURRENT.get()
    if (
        scope is None
        or not scope.inside
        or scope.run.has_ended
        or not isinstance(log := scope.run.replay.log, AgentLog)
    ):
        return ()
    call = int(digest_of([scope.run.effect_seed, *scope.run.agent, scope.inside]), 16) % SAFE_INT
    return call, log.agent.epoch, *(each.attempt for each in scope.chain[1:])
