"""When a node counts as ready: only after its first linearizable read, however soon it knows a leader."""

from __future__ import annotations

import asyncio

from tallystick_node.services import readiness as module
from tallystick_node.services.readiness import Readiness
from tests.unit.access.audit.helpers import logged
from tests.wait import until


class Log:
    """Has caught up once the event is set."""

    def __init__(self) -> None:
        self.caught_up = asyncio.Event()
        self.waiting = asyncio.Event()

    async def wait_caught_up(self) -> None:
        self.waiting.set()
        await self.caught_up.wait()


async def test_a_node_that_lags_is_not_ready_although_it_has_a_leader() -> None:
    log, serving = Log(), [True]
    readiness = Readiness(log, lambda: serving[0])  # type: ignore[arg-type]
    running = asyncio.create_task(readiness.run())
    await log.waiting.wait()
    assert not readiness.is_ready
    log.caught_up.set()
    await running
    assert readiness.is_ready
    serving[0] = False
    assert not readiness.is_ready


async def test_a_missing_link_delays_the_start_and_is_logged_but_does_not_end_readiness(caplog, monkeypatch):
    monkeypatch.setattr(module, "_RETRY_S", 0)
    log, unlinked = Log(), {"b"}
    log.caught_up.set()
    readiness = Readiness(log, lambda: True, unlinked.copy)
    running = asyncio.create_task(readiness.run())
    (record,) = await until(lambda: logged(caplog, "waiting_for_links"))
    assert (record.peer_ids, readiness.is_ready) == (["b"], False)
    unlinked.clear()
    await running
    unlinked.add("c")
    assert readiness.is_ready
