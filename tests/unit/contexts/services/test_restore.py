"""A restore is answered when a majority has it."""

from __future__ import annotations

import asyncio

import pytest

from tallystick.errors import Undecided
from tallystick.v1 import context_pb2
from tallystick_node.contexts.ids import Caller, ContextId
from tests.unit.contexts.hub.helpers import GUID, WRITER, Stage, record, stage

REF = context_pb2.ContextRef(namespace="demo", name="plan")


def restoring(made: Stage, timeout_s: float) -> asyncio.Task[tuple[bool, context_pb2.Cursor]]:
    request = context_pb2.RestoreContextRequest(context=REF, at=context_pb2.At(number=1), writer=WRITER)
    return asyncio.create_task(made.merged.restore(request, Caller("ann", "p", timeout_s)))


async def test_it_is_answered_when_a_majority_has_it() -> None:
    async with stage(("a", "b", "c")) as made:
        made.decided.records[GUID] = record()
        task = restoring(made, 30)
        restored = asyncio.Event()
        made.hub.on_local(lambda _: restored.set())
        await restored.wait()
        done, _ = await asyncio.wait((task,), timeout=0.05)
        assert not done
        made.hub.record_ack("b", ContextId(GUID, 1), 1, 1)
        changed, cursor = await task
        assert changed
        assert cursor.number == 1


async def test_without_a_majority_its_outcome_is_unknown() -> None:
    async with stage(("a", "b", "c")) as made:
        made.decided.records[GUID] = record()
        with pytest.raises(Undecided):
            await restoring(made, 0.05)
