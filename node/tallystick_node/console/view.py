"""The surroundings of a page: the client of its namespace, its address, and tasks that end with it.

Example:
    def agent_page(view: View) -> None:
        seq = ui.label()

        async def read() -> None:
            seq.text = str((await view.client.agent(view.query["name"]).read()).seq)

        view.keep(read, every_s=1)  # errors appear here, and it tries again
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import time
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final
from weakref import WeakSet

from msgspec import Struct
from nicegui import PageArguments, background_tasks, ui

from tallystick import Caller, Denied, Event, Revision, TallystickError
from tallystick_node.console import limits, paths, rights
from tallystick_node.console.clients import Clients
from tallystick_node.console.nicegui_internals import PageRoot, set_router_query
from tallystick_node.console.widgets import Notice

_LOOK_EVERY_S: Final = 0.005


class Settings(Struct, frozen=True):
    """The options of `tallystick console` that pages need. `namespace` is the one that is shown first."""

    endpoints: str
    namespace: str
    actor: str
    read_only: bool
    has_tls: bool = False
    plain_exports: bool = False


class View:
    """One visit of a page in one tab.

    Attributes:
        client: the client of `namespace`. Other tabs share it: don't close it.
        clients: for work that outlasts the page, which acquires the client for itself.
        query: the parameters of the address, such as `name`. A person may have typed anything there.
        read_only: whether the page must offer no write.
        actor: the author of writes.
        root: the element that holds the page.
        is_sent_with_content: a page sets it so that its HTML waits briefly for its reads. The browser then draws once.
    """

    def __init__(self, clients: Clients, settings: Settings, arguments: PageArguments) -> None:
        self.settings = settings
        self.read_only, self.actor = settings.read_only, settings.actor
        self.query = dict(arguments.query_parameters)
        self.namespace = self.query.get("namespace") or settings.namespace
        self.clients = clients
        self.client = clients.acquire(self.namespace)
        self.is_sent_with_content = False
        self._arguments = arguments
        self._jobs: WeakSet[Job] = WeakSet()
        self._is_closed = False
        self._caller: tuple[float, Caller | None] | None = None
        self._tasks: set[asyncio.Task[Any]] = set()
        self._on_close: list[Callable[[], object]] = [lambda: clients.release(self.namespace)]
        self.root = PageRoot(self._close).classes("ts-page")

    @property
    def is_closed(self) -> bool:
        """Whether the page was left, or its tab closed."""
        return self._is_closed

    def spawn(self, work: Coroutine[Any, Any, object]) -> asyncio.Task[Any]:
        """Run a coroutine until it ends or the page is left. It draws into the current container."""
        task = background_tasks.create(work, name="console page", context=ui.context.slot)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        if self.is_closed:
            task.cancel()
        return task

    def keep(
        self, read: Callable[[], Awaitable[object]], *, every_s: float | None = None, notice: Notice | None = None
    ) -> Job:
        """Call `read` now, and again after each `TallystickError`, which is shown until a call returns.

        Args:
            read: reads and draws. One that never returns, such as a watch, calls `notice.clear()` once it works.
            every_s: also call it this long after each return; longer if it is slow. None: only on `Job.again`.
            notice: the place for errors; None: a new one in the current container.
        """
        job = Job(self, read, every_s, notice or Notice())
        self._jobs.add(job)
        return job

    def watch(
        self,
        on_event: Callable[[Event | None], object],
        *,
        agent: str | None = None,
        prefix: str = "",
        after: Revision | None = None,
    ) -> asyncio.Task[Any]:
        """Call a function after events of an agent, or of all agents with a prefix. Errors are left to the reads.

        The function gets every event of one agent. A watch of many rests after each event, since a busy namespace would
        flood the console. The function gets None whenever events may have been missed. `after` is as for
        `Client.watch`.
        """

        async def follow(after: Revision | None) -> None:
            # A watch doesn't say when it has begun, and events before that are missed.
            begun = asyncio.get_running_loop().call_later(limits.REFRESH_S, on_event, None)
            events = self.client.watch(agent=agent, prefix=prefix or None, after=after, timeout_s=limits.RETRY_S)
            try:
                async with contextlib.aclosing(events):
                    async for event in events:
                        on_event(event)
                        if agent is None:
                            return
            finally:
                begun.cancel()

        async def repeat() -> None:
            for start in itertools.chain([after], itertools.repeat(None)):
                pause_s = limits.REFRESH_S
                try:
                    await follow(start)
                except TallystickError as error:
                    on_event(None)
                    pause_s = _pause_after(error)
                await asyncio.sleep(pause_s)

        return self.spawn(repeat())

    async def caller(self) -> Caller | None:
        """Return the console's identity and grants, for `rights.py`. They are read at most every `REFUSED_RETRY_S`."""
        if not self.settings.has_tls:  # It has no identity then, and nodes would log each request for one.
            return None
        if self._caller is None or time.monotonic() - self._caller[0] > limits.REFUSED_RETRY_S:
            self._caller = time.monotonic(), await rights.read_caller(self.client)
        return self._caller[1]

    async def patterns(self, right: str) -> list[str]:
        """Return the first `rights.agent_patterns` of the console in this namespace."""
        return rights.agent_patterns(await self.caller(), right, self.namespace)[: limits.OVERVIEW_GRANTS]

    async def wait_for_reads(self, timeout_s: float) -> None:
        """Return once no read of `keep` is due or in progress, at the latest after `timeout_s`."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while any(job.is_busy for job in self._jobs):  # noqa: ASYNC110 - reads start other reads
                    await asyncio.sleep(_LOOK_EVERY_S)

    def href(self, path: str) -> str:
        """Return an address of `paths.py` for the `href` of a template. `ui.link` needs no such step."""
        return f"{self.root.client.request.scope['root_path']}{path}"

    def on_close(self, callback: Callable[[], object]) -> None:
        """Call a function when the page is left, or its tab closed."""
        self._on_close.append(callback)

    def set_query(self, **values: str | int | None) -> None:
        """Change parameters of the address, for a reload, without drawing the page again. None removes."""
        merged = {**self.query, **values}
        self.query = {name: str(value) for name, value in merged.items() if value not in (None, "")}
        set_router_query(self._arguments, self.query)
        path = json.dumps(paths.with_query(self._arguments.path, **self.query))
        self.root.client.run_javascript(f"history.replaceState({{page: {path}}}, '', window.path_prefix + {path})")

    def _close(self) -> None:
        self._is_closed = True
        for task in self._tasks:
            task.cancel()
        while self._on_close:
            self._on_close.pop()()


class Job:
    """The repeated read of `View.keep`. `notice` shows its errors."""

    def __init__(
        self, view: View, read: Callable[[], Awaitable[object]], every_s: float | None, notice: Notice
    ) -> None:
        self.notice = notice
        self._read, self._every_s = read, every_s
        self._wanted, self._is_old = asyncio.Event(), asyncio.Event()
        self._is_reading = True
        self._task = view.spawn(self._repeat())

    @property
    def is_busy(self) -> bool:
        """Whether a read is due or in progress."""
        return (self._is_reading or self._wanted.is_set()) and not self._task.done()

    def again(self) -> None:
        """Read again now, or after the read that is in progress. Several calls meanwhile count as one."""
        self._wanted.set()
        self._is_old.set()

    def soon(self) -> None:
        """Read again after a short rest, so that many events don't keep the job busy all the time."""
        self._is_old.set()

    def cancel(self) -> None:
        """End the job."""
        self._task.cancel()

    async def _repeat(self) -> None:
        while not self.notice.is_deleted:
            self._wanted.clear()
            self._is_old.clear()
            self._is_reading = True
            rest_s, pause_s = await self._read_once()
            self._is_reading = False
            for event, timeout_s in ((self._wanted, rest_s), (self._is_old, pause_s and max(pause_s - rest_s, 0))):
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(timeout_s):
                        await event.wait()

    async def _read_once(self) -> tuple[float, float | None]:
        """Return the pauses before the next read: after `soon`, and without it."""
        started = time.monotonic()
        try:
            await self._read()
        except TallystickError as error:
            self.notice.show(error)
            return _pause_after(error), _pause_after(error)
        except Exception:
            self.notice.show("This part failed. The terminal of the console has the error. Reload to try again.")
            raise
        self.notice.clear()
        rest_s = min(3 * (time.monotonic() - started), limits.LONGEST_PAUSE_S)
        return max(rest_s, limits.REFRESH_S), self._every_s


def _pause_after(error: TallystickError) -> float:
    return limits.REFUSED_RETRY_S if isinstance(error, Denied) else limits.RETRY_S
