"""The connection of an integration, for coroutines and for blocking calls alike.

Frameworks call one store from event loops and from threads, and an asyncio client works on one loop only. So an
integration writes each operation once, as a coroutine function that takes a client, and `Connection` chooses where it
runs.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine, Sequence
from pathlib import Path
from types import TracebackType
from typing import Final, Self, TypeAlias, TypeVar

from tallystick._client import Client, connect
from tallystick._sync_portal import Portal
from tallystick.errors import Invalid
from tallystick.sync import SyncClient

T = TypeVar("T")

Store: TypeAlias = "str | Path | Sequence[str] | Client | SyncClient | None"
"""A folder or addresses, as for `tallystick.connect`; or a client, for TLS and all other options."""

Work: TypeAlias = Callable[[Client], Coroutine[object, None, T]]

_BLOCKED: Final = (
    "a blocking call cannot use an asyncio client whose event loop is not running in another thread: "
    "use the async method, or give addresses or a client of `tallystick.sync` instead"
)


class Connection:
    """Runs work with a client. Copies of an integration share it.

    With addresses it has two clients, each connected at its first use: one for the first event loop that calls, which
    saves a change of threads, and one on a thread of its own for blocking calls and further loops. A client that was
    passed in is the only one, and is never closed here.

    Raises:
        Invalid: an address is not valid, or `namespace` is not that of the client.
    """

    def __init__(self, store: Store = None, *, namespace: str | None = None) -> None:
        self._lock = threading.Lock()
        self._is_owner = not isinstance(store, Client | SyncClient)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._portal: Portal | None = None
        self._on_loop: Client | None = None
        self._on_thread: Client | None = None
        if isinstance(store, SyncClient):
            client = self._on_thread = store._inner  # noqa: SLF001 - the blocking client has no way to run a coroutine
            self._portal = store._portal  # noqa: SLF001
        elif isinstance(store, Client):
            client = self._on_loop = store
            self._loop = _running_loop()
        else:
            # One client serves the agents of many users, so its reads say nothing about the causes of a write.
            client = self._on_loop = connect(store, namespace=namespace, observe=False)
            self._on_thread = connect(store, namespace=namespace, observe=False)
        if namespace not in (None, client.namespace):
            raise Invalid(
                f"the client has the namespace {client.namespace!r}, not {namespace!r}", metadata={"field": "namespace"}
            )
        self.namespace: Final = client.namespace

    def __deepcopy__(self, memo: object) -> Self:
        return self

    async def call(self, work: Work[T]) -> T:
        """Await `work(client)`, from any event loop."""
        loop = asyncio.get_running_loop()
        if self._on_loop is not None and (self._loop is loop or self._take(loop)):
            return await work(self._on_loop)
        if self._on_thread is not None:
            return await asyncio.wrap_future(self._thread().submit(work(self._on_thread)))
        client, home = self._running_elsewhere()
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work(client), home))

    def run(self, work: Work[T]) -> T:
        """Run `work(client)` and wait for its result, from any thread.

        Raises:
            Invalid: an asyncio client was passed in, and this call would block its event loop.
        """
        if self._on_thread is not None:
            return self._thread().run(work(self._on_thread))
        client, home = self._running_elsewhere()
        return asyncio.run_coroutine_threadsafe(work(client), home).result()

    async def aclose(self) -> None:
        """Close the clients that were created here. Later calls raise `Unavailable`."""
        if self._is_owner and self._on_loop is not None and self._loop is asyncio.get_running_loop():
            client, self._on_loop = self._on_loop, None
            await client.close()
        await asyncio.to_thread(self.close)

    def close(self) -> None:
        """Do the same as `aclose`. A client that an event loop still uses is closed there, without waiting."""
        if not self._is_owner or self._on_thread is None:
            return
        with self._lock:
            on_loop, self._on_loop = self._on_loop, None
        clients = [self._on_thread]
        if on_loop is not None and self._loop is not None and not self._loop.is_closed():
            asyncio.run_coroutine_threadsafe(on_loop.close(), self._loop)
        elif on_loop is not None:
            clients.append(on_loop)

        async def close_all() -> None:
            for client in clients:
                await client.close()

        self._thread().close(close_all)

    def _take(self, loop: asyncio.AbstractEventLoop) -> bool:
        """Give the asyncio client to this loop, if it is the first one, or if there is no other client to use.

        Some frameworks make a loop for each call. The client on the thread serves them without connecting each time.
        """
        with self._lock:
            if self._loop is None or (self._on_thread is None and self._loop.is_closed()):
                self._loop = loop
            return self._loop is loop

    def _thread(self) -> Portal:
        with self._lock:
            if self._portal is None:
                self._portal = Portal()
            return self._portal

    def _running_elsewhere(self) -> tuple[Client, asyncio.AbstractEventLoop]:
        """Return the asyncio client that was passed in, and its loop, which another thread must be running."""
        loop = self._loop
        if self._on_loop is None or loop is None or not loop.is_running() or loop is _running_loop():
            raise Invalid(_BLOCKED, metadata={"field": "store"})
        return self._on_loop, loop


class Connected:
    """Base of the integrations' stores: `close`, `aclose`, `with` and `async with`. Closing is optional."""

    _connection: Connection

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._connection.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._connection.aclose()

    def close(self) -> None:
        """Close the connections. A client that was passed in stays open."""
        self._connection.close()

    async def aclose(self) -> None:
        """Close the connections. A client that was passed in stays open."""
        await self._connection.aclose()


def _running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None
