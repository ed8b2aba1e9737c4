"""The connection of an integration, for coroutines and for blocking calls alike.

Frameworks call one store from event loops and from threads, and an asyncio client works on one loop only. So an
integration writes each operation once, as a coroutine function that takes a client, and `Connection` chooses where it
runs.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import os
import threading
import weakref
from collections.abc import Callable, Coroutine, Generator, Sequence
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

from tallystick._blocking.portal import Portal, unwrapped
from tallystick._client import Client
from tallystick._client_state.calls import calls_of
from tallystick._connect import connect
from tallystick._model.names import MANAGED_PREFIXES
from tallystick._util.caller_thread import running_loop
from tallystick.errors import Invalid
from tallystick.integrations._stores.store_mark import mark_prefix
from tallystick.runs.current import CURRENT, IN_ADAPTER
from tallystick.runs.dry_runs import is_dry_run
from tallystick.sync import SyncClient

type Store = str | Path | Sequence[str] | Client | SyncClient | None
"""A folder or addresses, as for `tallystick.connect`; or a client, for TLS and all other options."""

type Work[T] = Callable[[Client], Coroutine[object, None, T]]

_BLOCKED: Final = (
    "a blocking call cannot use an asyncio client whose event loop is not running in another thread: "
    "use the async method, or give addresses or a client of `tallystick.sync` instead"
)

_closing: Final[dict[asyncio.Task[None], Portal | None]] = {}


class Done(Coroutine[Any, Any, None]):
    """The result of a method that is a coroutine in some stores of the frameworks, and blocks in others.

    The work is done whether or not this is awaited, and ignoring it gives no warning.
    """

    def __init__(self, rest: concurrent.futures.Future[None] | None = None) -> None:
        self._steps = self._wait(rest)

    def __await__(self) -> Generator[Any, Any]:
        return self._steps

    def send(self, value: Any, /) -> Any:
        """Continue, as a coroutine does."""
        return self._steps.send(value)

    def throw(self, *error: Any) -> Any:
        """Raise an error within the wait, as a coroutine does."""
        return self._steps.throw(*error)

    def close(self) -> None:
        """End the wait, as a coroutine does."""
        self._steps.close()

    @staticmethod
    def _wait(rest: concurrent.futures.Future[None] | None) -> Generator[Any, Any]:
        if rest is not None:
            yield from asyncio.wrap_future(rest).__await__()


class Connection:
    """Runs work with a client. Copies of an integration share it.

    With addresses it has two clients, each connected at its first use: one for the first event loop that calls, which
    saves a change of threads, and one on a thread of its own for blocking calls and further loops. A client that was
    passed in is the only one, and is never closed here. The others are also closed when this object is collected.

    Raises:
        Invalid: an address is not valid, or `namespace` is not that of the client.
    """

    def __init__(self, store: Store = None, *, namespace: str | None = None, prefix: str | None = None) -> None:
        self._unmarked = None if prefix in MANAGED_PREFIXES else prefix
        self._lock = threading.Lock()
        self._is_owner = not isinstance(store, Client | SyncClient)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._portal: Portal | None = None
        self._finalizers: list[weakref.finalize[..., Connection]] = []
        self._on_loop: Client | None = None
        self._on_thread: Client | None = None
        if isinstance(store, SyncClient):
            self._portal, client = unwrapped(store)
            self._on_thread = client
        elif isinstance(store, Client):
            client = self._on_loop = store
            self._loop = running_loop()
        else:
            # One client serves the agents of many users, so its reads say nothing about the causes of a write.
            client = self._on_loop = connect(store, namespace=namespace, observe=False)
            self._on_thread = connect(store, namespace=namespace, observe=False)
        if namespace not in (None, client.namespace):
            raise Invalid(
                f"the client has the namespace {client.namespace!r}, not {namespace!r}", metadata={"field": "namespace"}
            )
        self.namespace: Final = client.namespace
        self.guard: Final = calls_of(client).guard

    def __deepcopy__(self, memo: object) -> Self:
        return self

    async def call[T](self, work: Work[T]) -> T:
        """Await `work(client)`, from any event loop."""
        loop, work = asyncio.get_running_loop(), _as_adapter(self._marking(work))
        if self._on_loop is not None and (self._loop is loop or self._take(loop)):
            return await work(self._on_loop)
        if self._on_thread is not None:
            return await asyncio.wrap_future(self._thread().submit(work(self._on_thread)))
        client, home = self._running_elsewhere()
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work(client), home))

    def run[T](self, work: Work[T]) -> T:
        """Run `work(client)` and wait for its result, from any thread.

        Raises:
            Invalid: an asyncio client was passed in, and this call would block its event loop.
        """
        work = _as_adapter(self._marking(work))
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

    def close(self) -> Done:
        """Do the same as `aclose`. A client that a loop still uses is closed there, and the result waits for that."""
        if not self._is_owner or self._on_thread is None:
            return Done()
        for finalizer in self._finalizers:
            finalizer.detach()
        with self._lock:
            on_loop, self._on_loop = self._on_loop, None
        clients, rest = [self._on_thread], None
        if on_loop is not None and self._loop is not None and not self._loop.is_closed():
            rest = asyncio.run_coroutine_threadsafe(on_loop.close(), self._loop)
        elif on_loop is not None:
            clients.append(on_loop)

        async def close_all() -> None:
            for client in clients:
                await client.close()

        self._thread().close(close_all)
        return Done(rest if self._loop is running_loop() else None)

    def _marking[T](self, work: Work[T]) -> Work[T]:
        """Let the first work that succeeds mark the prefix. It does so afterwards, so that calls keep their order."""

        async def work_and_mark(client: Client) -> T:
            result, is_settled = await work(client), False
            if (prefix := self._unmarked) is not None:
                self._unmarked = None
                try:
                    is_settled = await mark_prefix(client, prefix)
                finally:
                    self._unmarked = None if is_settled else prefix
            return result

        return work if self._unmarked is None or is_dry_run() else work_and_mark

    def _take(self, loop: asyncio.AbstractEventLoop) -> bool:
        """Give the asyncio client to this loop, if it is the first one, or if there is no other client to use.

        Some frameworks make a loop for each call. The client on the thread serves them without connecting each time.
        """
        with self._lock:
            if self._loop is None or (self._on_thread is None and self._loop.is_closed()):
                self._loop = loop
                self._close_when_collected(self._on_loop, loop)
            return self._loop is loop

    def _thread(self) -> Portal:
        with self._lock:
            if self._portal is None:
                self._portal = Portal()
                self._close_when_collected(self._on_thread, self._portal.loop, self._portal)
            return self._portal

    def _close_when_collected(
        self, client: Client | None, loop: asyncio.AbstractEventLoop, portal: Portal | None = None
    ) -> None:
        """The tasks of a client keep it alive, so a program that makes a store for each request would leak them."""
        if self._is_owner and client is not None:
            self._finalizers.append(weakref.finalize(self, _close_soon, client, loop, portal, os.getpid()))
            self._finalizers[-1].atexit = False

    def _running_elsewhere(self) -> tuple[Client, asyncio.AbstractEventLoop]:
        """Return the asyncio client that was passed in, and its loop, which another thread must be running."""
        loop = self._loop
        if self._on_loop is None or loop is None or not loop.is_running() or loop is running_loop():
            raise Invalid(_BLOCKED, metadata={"field": "store"})
        return self._on_loop, loop


class Connected:
    """Base of the integrations' stores: `setup`, `close`, `aclose`, `with` and `async with`. All are optional."""

    _connection: Connection

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.aclose()

    def setup(self) -> Done:
        """Do nothing, since there are no tables to create. The result may be awaited, or ignored."""
        return Done()

    def close(self) -> Done:
        """Close the connections. A client that was passed in stays open. The result may be awaited, or ignored."""
        return self._connection.close()

    async def aclose(self) -> None:
        """Close the connections. A client that was passed in stays open."""
        await self._connection.aclose()


def _close_soon(client: Client, loop: asyncio.AbstractEventLoop, portal: Portal | None, pid: int) -> None:
    """Close a client on its loop. Garbage collection calls this on any thread, so it takes no lock and never waits."""

    def begin() -> None:
        task = loop.create_task(client.close())
        _closing[task] = portal  # the portal's thread ends when the portal is dropped
        task.add_done_callback(_closing.pop)

    if os.getpid() == pid:
        with suppress(RuntimeError):  # the loop is closed, and the client's tasks have ended with it
            loop.call_soon_threadsafe(begin)


def _as_adapter[T](work: Work[T]) -> Work[T]:
    async def marked(client: Client) -> T:
        outer = IN_ADAPTER.set(True)
        try:
            return await work(client)
        finally:
            IN_ADAPTER.reset(outer)

    return marked if CURRENT.variable.get() else work
