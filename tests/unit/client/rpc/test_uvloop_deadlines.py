"""The deadlines of calls work on uvloop, whose timers differ from those of asyncio."""

from __future__ import annotations

import asyncio

import grpc
import uvloop

from tallystick._connection.call_stream import _CallExchange


def test_a_call_can_begin_while_the_deadline_of_another_is_due():
    async def calls():
        exchange = _CallExchange(lambda: None)
        return await asyncio.gather(*(exchange.call("/a/b", b"", each) for each in (0, 0.01)), return_exceptions=True)

    assert [error.code() for error in uvloop.run(calls())] == [grpc.StatusCode.DEADLINE_EXCEEDED] * 2
