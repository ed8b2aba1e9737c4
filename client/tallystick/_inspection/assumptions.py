"""Tests on samples whether `tasks.py` and `handlers.py` give the right answers with this Python."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextvars
import functools
import logging
import sys
import threading
from asyncio.tasks import sleep  # A program's tests may have replaced `asyncio.sleep`.
from collections.abc import Awaitable, Callable
from contextlib import closing, nullcontext
from typing import Any, Final

from tallystick._inspection.handlers import may_catch
from tallystick._inspection.tasks import Survey, gather_around
from tallystick._warnings import WarningCode, warn

_LONG_S: Final = 60.0
_IS_SAMPLE: Final = contextvars.ContextVar[None]("tallystick_sample")

logger = logging.getLogger(__name__)


@functools.cache
def hold() -> bool:
    """Return whether all answers are right, and log it if they aren't. The first call takes a few milliseconds."""
    outcome, waiting = concurrent.futures.Future[None](), threading.get_ident()

    def check() -> None:
        try:
            # A loop of its own leaves that of a simulation alone. uvloop has the same tasks and futures as this one.
            with closing(asyncio.SelectorEventLoop()) as loop:
                loop.run_until_complete(asyncio.Task(_check_tasks(), loop=loop, name="sample"))
            _check_handlers()
            _check_threads(waiting)
            outcome.set_result(None)
        except Exception as error:  # noqa: BLE001 - it is logged below
            outcome.set_exception(error)

    threading.Thread(target=contextvars.Context().run, args=(check,), name="tallystick-check", daemon=True).start()
    if (error := outcome.exception(_LONG_S)) is not None:
        warn(
            logger,
            "Tallystick cannot see what workflows wait for on Python %s (%r). So runs keep their worker while they "
            "wait, `ask` with timeout_s=0 raises TimeoutError, and parallel tasks that could swap their results are "
            "not refused. Upgrade Tallystick, or use an earlier Python",
            sys.version.split()[0],
            error,
            code=WarningCode.UNKNOWN_PYTHON,
        )
    return error is None


def _expect(what: str, found: object, right: object) -> None:
    if found != right:
        raise RuntimeError(f"{what} was not recognized")


async def _check_tasks() -> None:
    await _check_wait("await", lambda other, _: other)
    await _check_wait("gather", lambda other, _: asyncio.gather(other))
    await _check_wait("shield", lambda other, _: asyncio.shield(other))  # noqa: TID251 - programs use it
    await _check_wait("wait", lambda other, _: asyncio.wait([other]))
    await _check_wait("as_completed", lambda other, _: next(iter(asyncio.as_completed([other]))))
    await _check_wait("Queue", lambda _, queue: queue.get())
    await _check_wait("wait_for", lambda other, _: asyncio.wait_for(other, _LONG_S), has_time_limit=True)
    await _check_wait("TaskGroup under a timeout", lambda other, _: _in_group(other), has_time_limit=True)
    await _check_wait("Event", lambda *_: asyncio.Event().wait(), is_at_work=True)
    await _check_wait("sleep", lambda *_: sleep(_LONG_S), is_at_work=True)


async def _check_wait(
    what: str, wait: Callable[..., Awaitable[object]], *, is_at_work: bool = False, has_time_limit: bool = False
) -> None:
    """Survey a task that waits in this way, beside another one that is in a call and serves a queue."""
    queue = asyncio.Queue[None]()
    other = asyncio.Task(_awaiting(asyncio.Future(), queue), name="sample")
    main = asyncio.Task(_awaiting(awaited := wait(other, queue)), name="sample")
    try:
        for _ in range(2):  # A task of a group begins one turn later.
            await sleep(0)
        survey = Survey(main, main.get_coro(), {other: 1}, [], asyncio.all_tasks(), lambda each: _IS_SAMPLE in each)
        found = survey.is_any_at_work(), survey.has_time_limit(), survey.has_timer(), gather_around(other) is awaited
        _expect(what, found, (is_at_work, has_time_limit, what == "sleep", what == "gather"))
        _expect(f"the place of {what}", survey.places()[0].split()[0], "_awaiting+2")
    finally:
        main.cancel()
        other.cancel()
        await asyncio.wait([main, other])


async def _awaiting(awaited: Awaitable[object], _served: object = None) -> None:
    _IS_SAMPLE.set(None)
    await awaited


async def _in_group(other: asyncio.Task[Any]) -> None:
    async with asyncio.timeout(_LONG_S), asyncio.TaskGroup() as group:
        group.create_task(_awaiting(other))


def _check_handlers() -> None:
    def sample() -> None:
        try:
            _expect("finally", may_catch(_check_handlers), right=False)
        finally:
            _expect("a plain call", may_catch(_check_handlers), right=False)
        with nullcontext():
            _expect("with", may_catch(_check_handlers), right=True)
        try:
            _expect("except", may_catch(_check_handlers), right=True)
        except TimeoutError:
            return

    sample()


def _check_threads(waiting: int) -> None:
    """The thread that has called `hold` waits for a future with a timeout, or is about to."""
    own, other = (Survey(None, None, {}, [each], (), bool) for each in (threading.get_ident(), waiting))
    _expect("a thread at work", own.is_any_at_work(), right=True)
    looks = (other.has_time_limit() or threading.Event().wait(0.001) for _ in range(5000))
    _expect("a thread that waits", any(looks), right=True)
