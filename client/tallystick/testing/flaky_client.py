"""A client that fails by itself, for tests of agents without a cluster: `flaky(client, seed=7)`."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Final, overload

from tallystick._client import Client
from tallystick._cluster.members import Members
from tallystick.contexts.registry import Contexts
from tallystick.contexts.writer_ids import WriterIdClient
from tallystick.errors import Conflict, TallystickError, Unavailable
from tallystick.payloads.payloads import Payloads
from tallystick.runs.questions import Questions
from tallystick.secrets.client_secrets import Secrets
from tallystick.sync import SyncClient
from tallystick.testing.flaky_calls import ERRORS, FlakyCalls, Injected
from tallystick.testing.recorded_client import record_copy

DEFAULT_RATE: Final = 0.1


@overload
def flaky(
    client: Client, *, seed: int, rate: float = DEFAULT_RATE, errors: Iterable[type[TallystickError]] = ERRORS
) -> FlakyClient: ...


@overload
def flaky(
    client: SyncClient, *, seed: int, rate: float = DEFAULT_RATE, errors: Iterable[type[TallystickError]] = ERRORS
) -> SyncFlakyClient: ...


def flaky(
    client: Client | SyncClient,
    *,
    seed: int,
    rate: float = DEFAULT_RATE,
    errors: Iterable[type[TallystickError]] = ERRORS,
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
    if not chosen or any(error not in ERRORS for error in chosen):
        raise ValueError(f"errors are one or more of {', '.join(error.__name__ for error in ERRORS)}, not {chosen!r}")
    if isinstance(client, SyncClient):
        return SyncFlakyClient(client, seed, rate, chosen)
    if isinstance(client, Client):
        return FlakyClient(client, seed, rate, chosen)
    raise TypeError(f"flaky needs the result of tallystick.connect or tallystick.sync.connect, not {type(client)}")


class FlakyClient(Client):
    """A `Client` whose calls sometimes fail. Created by `flaky`."""

    def __init__(self, client: Client, seed: int, rate: float, errors: tuple[type[TallystickError], ...]) -> None:
        vars(self).update(vars(client))
        self._calls = self._flaky = calls = FlakyCalls(self._calls, seed, rate, errors)
        namespace, actor, consistency = self._namespace, self._actor, self._consistency
        self._secrets = Secrets(calls, self._secrets._entries)  # noqa: SLF001
        self._members = Members(calls)
        self._payloads = Payloads(calls, namespace=namespace, actor=actor, consistency=consistency)
        self._contexts = Contexts(calls, namespace=namespace, actor=actor, consistency=consistency)
        self._questions = Questions(calls, namespace, self.agent)
        self._writers = WriterIdClient(calls, namespace=namespace, actor=actor)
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
        self._flaky = FlakyClient(client._inner, seed, rate, errors)  # noqa: SLF001
        super().__init__(client._portal, self._flaky)  # noqa: SLF001

    @property
    def injected(self) -> list[Injected]:
        """The errors so far, oldest first; the newest 10,000."""
        return self._flaky.injected

    def close(self) -> None:
        """Refuse further calls. The connections belong to the original client, and stay open."""
        with suppress(Unavailable):  # the original is closed
            self._portal.run(self._flaky.close())
