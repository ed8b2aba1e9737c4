"""Decide which requests of a flaky client fail, and make them fail.

- An error is raised where the client gives up its retries, so the agent sees it.
- Each kind of request has its own random numbers. Requests that a timer sends never fail and draw none, so the speed of
  the machine does not change the errors of a seed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Any, Final, NoReturn

from tallystick._model.listings import PAUSES
from tallystick._rpc.calls import AnswerT, Calls, Method, RequestT
from tallystick._rpc.retry import Failure, Retry
from tallystick.errors import Conflict, NoLeader, Overloaded, StaleOwner, TallystickError, Unavailable, Undecided
from tallystick.leases.renewals import Renewals
from tallystick.testing.flaky_refusals import Cause, agent_of, causes_of_refusals

ERRORS: Final[tuple[type[TallystickError], ...]] = (Unavailable, Undecided, Conflict, StaleOwner)

INJECTED_KEPT: Final = 10_000
"""A client lists this many errors, the newest."""

_NEVER: Final = frozenset({"RenewLeases", "Status"})
_MARK: Final = "(injected by flaky)"


@dataclass(frozen=True, slots=True)
class Injected:
    """An error of a flaky client.

    Attributes:
        call: the request, as the gRPC API names it: "Append", "BeginStep", "AcquireLease".
        agent: the agent of the request, the first one of a transaction, or "".
        error: the exception. The client itself handles some, such as `LEASE_HELD` while it waits for a lease.
        applied: whether the request had its effect.
    """

    call: str
    agent: str
    error: TallystickError
    applied: bool

    def __repr__(self) -> str:
        effect = "applied" if self.applied else "not applied"
        return f"<{self.call} {self.agent!r}: {type(self.error).__name__} [{self.error.reason}], {effect}>"


class FlakyCalls(Calls):
    """Sends through the calls of another client, and shares their connections, session and caches."""

    def __init__(self, real: Calls, seed: int, rate: float, errors: tuple[type[TallystickError], ...]) -> None:
        self._real = real
        self._seed = seed
        self._rate = rate
        self._errors = errors
        self._rngs: dict[str, Random] = {}
        self._is_closed = False
        self._spared: deque[str] = deque(maxlen=INJECTED_KEPT)
        """Keys of requests that are not refused again: the store answers a repeated write, and a wait has to end."""
        self.injected: deque[Injected] = deque(maxlen=INJECTED_KEPT)
        self.renewals = Renewals(self)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)

    @property
    def closed(self) -> bool:
        """Whether this client or the original one is closed."""
        return self._is_closed or self._real.closed

    @closed.setter
    def closed(self, closed: bool) -> None:
        self._is_closed = closed

    def use_loop(self) -> None:
        """As `Calls.use_loop`, for both clients."""
        self._real.use_loop()

    async def _unary(
        self, method: Method[RequestT, AnswerT], request: RequestT, retry: Retry, **options: Any
    ) -> AnswerT:
        self.check_open()
        send = partial(self._real._unary, method, request, retry, **options)  # noqa: SLF001
        call = _call_of(request)
        if call in _NEVER or agent_of(request).startswith(PAUSES):
            return await send()
        if call not in self._rngs:
            self._rngs[call] = Random(f"{self._seed}/{call}")
        rng = self._rngs[call]
        if rng.random() >= self._rate:
            return await send()
        causes = {} if _key_of(request) in self._spared else causes_of_refusals(request)
        fitting = (Unavailable, Undecided, *causes) if options["writes"] else (Unavailable,)
        possible = [error for error in fitting if error in self._errors]
        error = rng.choice(possible) if possible else None
        if error is Unavailable:
            self._give_up(request, retry, self._unavailable(rng, needs_leader=options["to_leader"]), applied=False)
        if error is Undecided:
            applied = rng.random() < 0.5
            if applied:
                await send()
                self._spare(request)
            self._give_up(request, retry, Undecided(f"no answer in time {_MARK}"), applied=applied)
        return await (send() if error is None else self._refused(request, send, error, causes[error]))

    async def _refused(
        self, request: object, send: Callable[[], Awaitable[AnswerT]], error: type[TallystickError], cause: Cause
    ) -> AnswerT:
        """Send a request after another writer has given the store a reason to refuse it."""
        async with cause(self._real) as is_caused:
            try:
                return await send()
            except error as refusal:
                if is_caused:
                    refusal.add_note(f"Another writer came first {_MARK}.")
                    self._spare(request)
                    self.injected.append(Injected(_call_of(request), agent_of(request), refusal, applied=False))
                raise

    def _give_up(self, request: object, retry: Retry, error: TallystickError, *, applied: bool) -> NoReturn:
        """Raise the error that the client raises if its last attempt fails in this way."""
        try:
            retry.after(Failure(error, maybe_applied=isinstance(error, Undecided), stops=True), self.outside.clock())
        except TallystickError as final:
            self.injected.append(Injected(_call_of(request), agent_of(request), final, applied))
            raise
        raise AssertionError("a failure that stops the call was retried")

    def _unavailable(self, rng: Random, *, needs_leader: bool) -> Unavailable:
        address = self.endpoints.all()[0].address
        errors = [
            Unavailable(f"cannot connect to {address} {_MARK}", metadata={"endpoint": address}),
            Overloaded(f"the node serves too many calls {_MARK}"),
        ]
        if needs_leader:
            errors.append(NoLeader(f"no majority is reachable, or an election is in progress {_MARK}"))
        return rng.choice(errors)

    def _spare(self, request: object) -> None:
        if key := _key_of(request):
            self._spared.append(key)


def _call_of(request: object) -> str:
    return type(request).__name__.removesuffix("Request")


def _key_of(request: object) -> str:
    """Return the text by which the store recognizes a repeated request, or ""."""
    request = getattr(request, "transaction", request)
    return str(getattr(request, "idempotency_key", "") or getattr(request, "holder", ""))
