"""A client that fails by itself, for tests of agents without a cluster: `flaky(client, seed=7)`."""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Any, Final, NoReturn, overload

from tallystick._blocking.portal import unwrapped
from tallystick._client import Client
from tallystick._client_state.calls import ClientCalls
from tallystick._connection.calls import Answer, Method
from tallystick._connection.retry import Failure, Retry
from tallystick._model import convert
from tallystick._model.log import Mutation
from tallystick._model.names import PAUSES
from tallystick.errors import (
    Conflict,
    NoLeader,
    Overloaded,
    Refused,
    StaleOwner,
    TallystickError,
    Unavailable,
    Undecided,
)
from tallystick.sync import SyncClient
from tallystick.testing.recorded_client import record_copy
from tallystick.v1 import common_pb2, lease_pb2, state_pb2, team_pb2

DEFAULT_RATE: Final = 0.1

_ERRORS: Final[tuple[type[TallystickError], ...]] = (Unavailable, Undecided, Conflict, StaleOwner)

_INJECTED_KEPT: Final = 10_000
"""A client lists this many errors, the newest."""

_NEVER: Final = frozenset({"RenewLeases", "Status"})
_MARK: Final = "(injected by flaky)"

type _Cause = Callable[[ClientCalls], AbstractAsyncContextManager[bool]]
"""Returns a block in which the store refuses the request. Its value is False if the second writer was refused."""

_OTHER_WRITER: Final = "flaky"
"""The actor and lease holder of the second writer, and the kind of its events."""

_OTHER_LEASE_MS: Final = 10_000
_RESERVED: Final = "tallystick."
"""Prefix of the logs of questions and pauses, to which no other program writes."""


@overload
def flaky(
    client: Client, *, seed: int, rate: float = DEFAULT_RATE, errors: Iterable[type[TallystickError]] = _ERRORS
) -> FlakyClient: ...


@overload
def flaky(
    client: SyncClient, *, seed: int, rate: float = DEFAULT_RATE, errors: Iterable[type[TallystickError]] = _ERRORS
) -> SyncFlakyClient: ...


def flaky(
    client: Client | SyncClient,
    *,
    seed: int,
    rate: float = DEFAULT_RATE,
    errors: Iterable[type[TallystickError]] = _ERRORS,
) -> FlakyClient | SyncFlakyClient:
    """Return a client of the same store whose calls sometimes fail as they may in production.

    It is blocking if `client` is, and uses the connections of `client`, which stays as it is and must be closed.

    Example:
        with tallystick.sync.connect(tmp_path / "store") as client:
            failing = flaky(client, seed=7, rate=0.1)
            my_agent(failing)
            print(failing.injected)

    Args:
        seed: the same calls in the same order fail in the same way with the same seed.
        rate: the probability, 0 to 1, that a request fails if one of `errors` is possible for it.
        errors: any of `Unavailable` (reads and writes, no effect), `Undecided` (writes, with or without effect),
            `Conflict` (writes with `expected_seq` and no lease, and the acquisition of a lease) and `StaleOwner`
            (writes under a lease). For the last two, a second writer really appends an event or takes the lease.

    Raises:
        ValueError: the rate is not between 0 and 1, or `errors` is empty or has another class.
        TypeError: `client` is not a client.
    """
    chosen = tuple(errors)
    if not 0 <= rate <= 1:
        raise ValueError(f"rate is a probability from 0 to 1, not {rate!r}")
    if not chosen or any(error not in _ERRORS for error in chosen):
        raise ValueError(f"errors are one or more of {', '.join(error.__name__ for error in _ERRORS)}, not {chosen!r}")
    if isinstance(client, SyncClient):
        return SyncFlakyClient(client, seed, rate, chosen)
    if isinstance(client, Client):
        return FlakyClient(client, seed, rate, chosen)
    raise TypeError(f"flaky needs the result of tallystick.connect or tallystick.sync.connect, not {type(client)}")


class FlakyClient(Client):
    """A `Client` whose calls sometimes fail. Created by `flaky`."""

    def __init__(self, client: Client, seed: int, rate: float, errors: tuple[type[TallystickError], ...]) -> None:
        vars(self).update(vars(client))
        vars(self).pop("_writers", None)
        vars(self).pop("_run_edits", None)
        self._flaky = _FlakyCalls(self._calls, seed, rate, errors)
        self._use(self._flaky, self._calls.leases.holders)
        record_copy(self, other_writers=Conflict in errors)

    @property
    def injected(self) -> list[Injected]:
        """The errors so far, oldest first; the newest 10,000."""
        return list(self._flaky.injected)

    async def close(self) -> None:
        """Refuse further calls. The connections belong to the original client, and stay open."""
        self._calls.closed = True


class SyncFlakyClient(SyncClient):
    """A `SyncClient` whose calls sometimes fail. Created by `flaky`."""

    def __init__(self, client: SyncClient, seed: int, rate: float, errors: tuple[type[TallystickError], ...]) -> None:
        portal, inner = unwrapped(client)
        self._flaky = FlakyClient(inner, seed, rate, errors)
        super().__init__(portal, self._flaky)

    @property
    def injected(self) -> list[Injected]:
        """The errors so far, oldest first; the newest 10,000."""
        return self._flaky.injected

    def close(self) -> None:
        """Refuse further calls. The connections belong to the original client, and stay open."""
        with suppress(Unavailable):  # the original is closed
            self._portal.run(self._flaky.close())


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


class _FlakyCalls(ClientCalls):
    """Sends through the calls of another client, and shares their connections, session and caches.

    - An error is raised where the client gives up its retries, so the agent sees it.
    - Each kind of request has its own random numbers. Requests that a timer sends never fail and draw none, so the
      speed of the machine does not change the errors of a seed.
    """

    def __init__(self, real: ClientCalls, seed: int, rate: float, errors: tuple[type[TallystickError], ...]) -> None:
        self._real = real
        self._seed = seed
        self._rate = rate
        self._errors = errors
        self._rngs: dict[str, Random] = {}
        self._is_closed = False
        self._spared: deque[str] = deque(maxlen=_INJECTED_KEPT)
        """Keys of requests that are not refused again: the store answers a repeated write, and a wait has to end."""
        self.injected: deque[Injected] = deque(maxlen=_INJECTED_KEPT)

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

    async def _unary[RequestT, AnswerT: Answer](
        self, method: Method[RequestT, AnswerT], request: RequestT, limit: Retry | float, **options: Any
    ) -> AnswerT:
        self.check_open()
        retry = limit if isinstance(limit, Retry) else self.retry(limit, options.get("key", ""))
        send = partial(self._real._unary, method, request, retry, **options)  # noqa: SLF001
        call = _call_of(request)
        if call in _NEVER or _agent_of(request).startswith(PAUSES):
            return await send()
        if call not in self._rngs:
            self._rngs[call] = Random(f"{self._seed}/{call}")
        rng = self._rngs[call]
        if rng.random() >= self._rate:
            return await send()
        causes = {} if _key_of(request) in self._spared else _causes_of_refusals(request)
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

    async def _refused[AnswerT: Answer](
        self, request: object, send: Callable[[], Awaitable[AnswerT]], error: type[TallystickError], cause: _Cause
    ) -> AnswerT:
        """Send a request after another writer has given the store a reason to refuse it."""
        async with cause(self._real) as is_caused:
            try:
                return await send()
            except error as refusal:
                if is_caused:
                    refusal.add_note(f"Another writer came first {_MARK}.")
                    self._spare(request)
                    self.injected.append(Injected(_call_of(request), _agent_of(request), refusal, applied=False))
                raise

    def _give_up(self, request: object, retry: Retry, error: TallystickError, *, applied: bool) -> NoReturn:
        """Raise the error that the client raises if its last attempt fails in this way."""
        try:
            retry.after(Failure(error, maybe_applied=isinstance(error, Undecided), stops=True), self.runtime.clock())
        except TallystickError as final:
            self.injected.append(Injected(_call_of(request), _agent_of(request), final, applied))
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


# A second writer that makes the store refuse a request of a flaky client.
#
# The refusal is the store's own, so its fields are true, and so is everything that the agent reads afterwards.


def _agent_of(request: object) -> str:
    """Return the name of the first agent of a request, or ""."""
    return next((part.agent.agent for part in _parts(request)), "")


def _causes_of_refusals(request: object) -> dict[type[TallystickError], _Cause]:
    """Return the refusals that another writer can cause for a write."""
    causes: dict[type[TallystickError], _Cause] = {}
    for part in _parts(request):
        ref = common_pb2.AgentRef()
        ref.CopyFrom(part.agent)
        ref.namespace = ref.namespace or getattr(getattr(request, "transaction", request), "namespace", "")
        if ref.agent.startswith(_RESERVED):
            continue
        if isinstance(part, lease_pb2.AcquireLeaseRequest):
            causes[Conflict] = partial(_holding_lease, ref=ref, seen_epoch=part.seen_epoch)
        elif getattr(part, "epoch", 0):
            causes.setdefault(StaleOwner, partial(_taking_over, ref=ref, epoch=part.epoch))
        elif hasattr(part, "expected_seq") and part.HasField("expected_seq"):
            causes.setdefault(Conflict, partial(_appending_first, ref=ref, seq=part.expected_seq))
    return causes


def _parts(request: object) -> list[Any]:
    """Return the messages of a request that name a log."""
    request = getattr(request, "transaction", request)
    if isinstance(request, team_pb2.TransactRequest):
        return list(request.parts)
    return [request] if isinstance(getattr(request, "agent", None), common_pb2.AgentRef) else []


@asynccontextmanager
async def _appending_first(calls: ClientCalls, *, ref: common_pb2.AgentRef, seq: int) -> AsyncGenerator[bool]:
    """Append an event, which moves the end of the log and leaves the state as it is."""
    key = calls.key(None)
    request = state_pb2.AppendRequest(agent=ref, idempotency_key=key, expected_seq=seq, actor=_OTHER_WRITER)
    convert.add_mutations(request, (Mutation.event(_OTHER_WRITER, None),))
    yield await _write(calls, lambda node: node.state.Append, request) is not None


@asynccontextmanager
async def _taking_over(calls: ClientCalls, *, ref: common_pb2.AgentRef, epoch: int) -> AsyncGenerator[bool]:
    """End the lease of this epoch, and hold the next one."""
    release = lease_pb2.ReleaseLeaseRequest(agent=ref, epoch=epoch, actor=_OTHER_WRITER)
    released = await _write(calls, lambda node: node.leases.ReleaseLease, release)
    if released is None or released.replayed:
        yield False
        return
    async with _holding_lease(calls, ref=ref, seen_epoch=0):
        yield True


@asynccontextmanager
async def _holding_lease(calls: ClientCalls, *, ref: common_pb2.AgentRef, seen_epoch: int) -> AsyncGenerator[bool]:
    """Hold the lease during the block, if it is free."""
    if (
        calls.leases.holders is not None
    ):  # else the client of a folder takes the holder for dead, and hides the conflict
        calls.leases.holders.add(_OTHER_WRITER)
    request = lease_pb2.AcquireLeaseRequest(
        agent=ref, holder=_OTHER_WRITER, ttl_ms=_OTHER_LEASE_MS, actor=_OTHER_WRITER, seen_epoch=seen_epoch
    )
    acquired = await _write(calls, lambda node: node.leases.AcquireLease, request)
    try:
        yield acquired is not None
    finally:
        if acquired is not None:
            release = lease_pb2.ReleaseLeaseRequest(agent=ref, epoch=acquired.lease.epoch, actor=_OTHER_WRITER)
            with suppress(Unavailable):  # it expires by itself
                await _write(calls, lambda node: node.leases.ReleaseLease, release)


async def _write(calls: ClientCalls, method: Callable[[Any], Any], request: object) -> Any:
    """Return the answer to a write of the second writer, or None if it was refused.

    Raises:
        Unavailable: the store really fails. Never `Undecided`, since the agent's own request was not sent.
    """
    try:
        return await calls.write(method, request, key="", timeout_s=None)
    except Refused:
        return None
    except Undecided as error:
        raise Unavailable(f"the store does not answer: {error.message}") from error
