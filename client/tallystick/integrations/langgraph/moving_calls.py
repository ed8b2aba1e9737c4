"""Let one coroutine serve both the blocking and the async form of a copy.

The blocking form cannot start an event loop, since its caller may be running one. It also cannot call other savers from
threads of its own, since a connection to SQLite may refuse them. So it steps its coroutines by hand, and only the calls
to Tallystick run on other threads.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextvars
import inspect
from collections.abc import Callable, Coroutine, Generator, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, Final, TypeVar, cast

from tallystick.errors import Invalid
from tallystick.integrations._connection import Connected, Work

T = TypeVar("T")

_DATABASES: Final = ("sqlite", "postgres")


class Calls:
    """Calls the async methods of savers and stores."""

    async def call(self, target: object, method: str, *args: Any, **options: Any) -> Any:
        """Call a method, which is named by its blocking form."""
        return await getattr(target, "_a" + method[1:] if method[0] == "_" else "a" + method)(*args, **options)

    async def each(self, target: object, method: str, take: Callable[[Any], object], *args: Any) -> None:
        """Call a method that yields, and hand each result to `take`."""
        async for result in getattr(target, "a" + method)(*args):
            take(result)

    async def work(self, target: Connected, work: Work[T]) -> T:
        """Run work with the client of one of Tallystick's stores."""
        return await target._connection.call(work)  # noqa: SLF001

    async def query(self, target: Any, sql: str, *parameters: object) -> list[tuple[Any, ...]]:
        """Return the rows of a query in the database of a saver or a store for which `database_of` names one."""
        if _is_async(target):
            return await _aquery(target, sql, parameters)
        return await asyncio.to_thread(_query, target, sql, parameters)

    async def together(self, coroutines: Sequence[Coroutine[Any, Any, None]]) -> None:
        """Run coroutines at once. The first error ends the others."""
        tasks = [asyncio.create_task(each) for each in coroutines]
        try:
            await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


class BlockingCalls(Calls):
    """Calls the blocking methods. Its coroutines run with `finish`, and never wait for an event loop."""

    def __init__(self) -> None:
        self._pool: concurrent.futures.Executor | None = None

    async def call(self, target: object, method: str, *args: Any, **options: Any) -> Any:
        """Call a method."""
        if self._pool is None or not isinstance(target, Connected):
            return getattr(target, method)(*args, **options)
        future = self._pool.submit(contextvars.copy_context().run, getattr(target, method), *args, **options)
        await _Waiting(future)
        return future.result()

    async def each(self, target: object, method: str, take: Callable[[Any], object], *args: Any) -> None:
        """Call a method that yields, and hand each result to `take`."""
        for result in getattr(target, method)(*args):
            take(result)

    async def work(self, target: Connected, work: Work[T]) -> T:
        """Run work with the client of one of Tallystick's stores."""
        return target._connection.run(work)  # noqa: SLF001

    async def query(self, target: Any, sql: str, *parameters: object) -> list[tuple[Any, ...]]:
        """Return the rows of a query."""
        if not _is_async(target):
            return _query(target, sql, parameters)
        with suppress(RuntimeError):  # no loop runs on this thread
            if asyncio.get_running_loop() is target.loop:
                raise Invalid(
                    f"a blocking call to {type(target).__name__} would block its own event loop: "
                    "use `acopy_threads`, `acopy_items` or `alist_threads`"
                )
        return asyncio.run_coroutine_threadsafe(_aquery(target, sql, parameters), target.loop).result()

    async def together(self, coroutines: Sequence[Coroutine[Any, Any, None]]) -> None:
        """Run coroutines at once. The first error ends the others, once their running calls have returned."""
        contexts = {each: contextvars.copy_context() for each in coroutines}
        ready, waiting = list(coroutines), {}
        with self._threads(len(coroutines)):
            try:
                while ready:
                    for each in ready:
                        if (future := contexts[each].run(_step, each)) is not None:
                            waiting[future] = each
                    done, _ = concurrent.futures.wait(waiting, return_when=concurrent.futures.FIRST_COMPLETED)
                    ready = [waiting.pop(future) for future in done]
            finally:
                for each, context in contexts.items():
                    context.run(each.close)

    @contextmanager
    def _threads(self, count: int) -> Iterator[None]:
        with concurrent.futures.ThreadPoolExecutor(count, "tallystick-copy") as self._pool:
            try:
                yield
            finally:
                self._pool = None


class _Waiting:
    def __init__(self, future: concurrent.futures.Future[Any]) -> None:
        self._future = future

    def __await__(self) -> Generator[concurrent.futures.Future[Any], None, None]:
        yield self._future


def _step(coroutine: Coroutine[Any, Any, None]) -> concurrent.futures.Future[Any] | None:
    """Continue a coroutine, and return the call that it now waits for; None if it has ended."""
    try:
        return cast("concurrent.futures.Future[Any]", coroutine.send(None))
    except StopIteration:
        return None


def finish(coroutine: Coroutine[object, None, T]) -> T:
    """Run a coroutine that uses `BlockingCalls`."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return cast("T", stop.value)
    raise AssertionError("a blocking copy waited for an event loop")


def _is_async(target: Any) -> bool:
    return inspect.iscoroutinefunction(target.setup)


def _query(target: Any, sql: str, parameters: Sequence[object]) -> list[tuple[Any, ...]]:
    if database_of(target) == "postgres":
        with target._cursor() as cursor:  # noqa: SLF001 - it takes the lock, and knows pools and pipelines
            return [tuple(row.values()) for row in cursor.execute(sql.replace("?", "%s"), parameters).fetchall()]
    target.setup()
    with target.lock:
        return [tuple(row) for row in target.conn.execute(sql, parameters).fetchall()]


async def _aquery(target: Any, sql: str, parameters: Sequence[object]) -> list[tuple[Any, ...]]:
    if database_of(target) == "postgres":
        async with target._cursor() as cursor:  # noqa: SLF001
            await cursor.execute(sql.replace("?", "%s"), parameters)
            return [tuple(row.values()) for row in await cursor.fetchall()]
    await target.setup()
    async with target.lock, target.conn.execute(sql, parameters) as cursor:
        return [tuple(row) for row in await cursor.fetchall()]


def database_of(target: object) -> str | None:
    """Return "sqlite" or "postgres" for LangGraph's own savers and stores with these databases, and for subclasses."""
    for kind in type(target).__mro__:
        package = kind.__module__.split(".")
        name = kind.__name__.removeprefix("Async").removesuffix("Saver").removesuffix("Store").lower()
        if package[0] == "langgraph" and name in _DATABASES and name in package:
            return name
    return None
