"""The answers of `tallystick._inspection`, and its test of its own assumptions."""

from __future__ import annotations

import asyncio
import dis
import gc
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import uvloop

from tallystick._inspection import assumptions, handlers, stacks

hold = assumptions.hold.__wrapped__


def test_the_assumptions_hold_with_this_python(caplog):
    assert (hold(), caplog.messages) == (True, [])


def test_they_hold_on_uvloop():
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        assert runner.run(assumptions._check_tasks()) is None


class TaskWithoutWaiter(asyncio.Task):
    __module__ = "asyncio.tasks"
    _fut_waiter = property()


class BytecodeWithoutHandlers(dis.Bytecode):
    exception_entries = property(lambda _: [], lambda *_: None)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("owner", "name", "value", "said"),
    [
        (asyncio, "Task", TaskWithoutWaiter, "AttributeError"),
        (asyncio.tasks, "_GatheringFuture", type("Renamed", (asyncio.tasks._GatheringFuture,), {}), "gather was not"),
        (asyncio.Timeout, "__repr__", object.__repr__, "was not recognized"),
        (gc, "get_referents", lambda _: [], "was not recognized"),
        (dis, "Bytecode", BytecodeWithoutHandlers, "with was not"),
        (sys, "_current_frames", dict, "a thread at work was not"),
    ],
)
def test_a_change_of_python_is_noticed_and_logged(monkeypatch, caplog, owner, name, value, said):
    monkeypatch.setattr(handlers, "_has_handler", handlers._has_handler.__wrapped__)
    monkeypatch.setattr(owner, name, value)
    assert not hold()
    assert [said in each for each in caplog.messages] == [True]


def test_callers_are_counted_from_the_function_that_asks():
    def inner():
        return [next(stacks.callers(0)), next(stacks.callers(1))]

    assert (lambda: inner())() == [(__name__, "inner"), (__name__, "<lambda>")]


def test_a_task_of_a_pool_is_told_from_other_threads():
    with ThreadPoolExecutor() as pool:
        assert pool.submit(lambda: stacks.is_in_pool_task(threading.current_thread())).result()
    assert not stacks.is_in_pool_task(threading.current_thread())
