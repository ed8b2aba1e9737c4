"""Lease expiry, on a real database with a fake clock and a consensus stub that commits everything."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import cast

import pytest

from tallystick.errors import Unavailable
from tallystick_node.consensus.interfaces import CommittedEntry
from tallystick_node.core.leases import AcquireLease, LeaseChange, LeaseCommand, LeaseEvent, ReleaseLease, RenewLease
from tallystick_node.core.logs import DeleteAgent
from tallystick_node.core.state_machine import Event
from tallystick_node.encoding.commands import encode_command
from tallystick_node.feed.feed import Feed
from tallystick_node.services import lease_expiry as module
from tallystick_node.services.applier import EntryApplier
from tallystick_node.services.lease_expiry import BLOCKED_AFTER_S, TICK_S, LeaseExpiryTask
from tallystick_node.services.replicated_log import ReplicatedLog
from tallystick_node.storage.state.database import Database
from tests.unit.storage.state.helpers import START_MS, append, set_op, target

TTL_S = 5.0


class Stage:
    """The task, and a stand-in for the replicated log."""

    def __init__(self, path: Path) -> None:
        self.now_s = 100.0
        self.leading_term: int | None = 1
        self.is_cut_off = False
        self.proposed = 0
        self.ended: list[tuple[str, LeaseChange, int]] = []
        self.database = Database.open(path)
        self.machine = EntryApplier(self.database, Feed(self.database.reads))
        self.keeper = LeaseExpiryTask(cast("ReplicatedLog", self), self.database.reads.leases, lambda: self.now_s)
        self.machine.listeners.append(self)
        self.machine.lease_listeners.append(self.keeper)

    def unix_ms(self) -> int:
        return START_MS

    def read_or_stop(self, look: Callable[[], object]) -> object:
        return look()

    def decide(self, *commands: LeaseCommand | DeleteAgent) -> None:
        for command in commands:
            self._apply(encode_command(command))

    def acquire(self, *agents: str, ttl_s: float = TTL_S) -> None:
        self.decide(*(AcquireLease(START_MS, target(agent), "w", int(ttl_s * 1000)) for agent in agents))

    async def passes(self, seconds: float) -> None:
        """Time goes by, and the keeper counts it."""
        until_s = self.now_s + seconds
        while self.now_s < until_s:
            self.now_s = min(until_s, self.now_s + TICK_S)
            await self.keeper.expire_due()

    def _apply(self, data: bytes) -> None:
        self.machine.apply([CommittedEntry(self.machine.applied_index + 1, 1, (data,))])

    async def propose(self, data: bytes, _timeout_s: float) -> None:
        self.proposed += 1
        if self.is_cut_off:
            raise Unavailable("no majority")
        self._apply(data)

    def on_events(self, events: Sequence[Event]) -> None:
        self.ended += [
            (event.target.agent, event.change, event.epoch)
            for event in events
            if isinstance(event, LeaseEvent) and event.change is not LeaseChange.ACQUIRED
        ]


@pytest.fixture
def stage(tmp_path: Path) -> Iterator[Stage]:
    made = Stage(tmp_path / "state.db")
    yield made
    made.database.close()


async def test_a_lease_that_is_not_renewed_ends_after_its_time(stage: Stage) -> None:
    await stage.passes(TICK_S)
    stage.acquire("a")
    await stage.passes(TTL_S - TICK_S)
    assert stage.ended == []
    await stage.passes(TICK_S)
    assert stage.ended == [("a", LeaseChange.EXPIRED, 1)]
    await stage.passes(3 * TTL_S)
    assert stage.proposed == 1


async def test_a_renewal_begins_its_time_anew(stage: Stage) -> None:
    await stage.passes(TICK_S)
    stage.acquire("a", "b")
    await stage.passes(TTL_S - TICK_S)
    stage.decide(RenewLease(START_MS, target("a"), 1))
    await stage.passes(TTL_S - TICK_S)
    assert stage.ended == [("b", LeaseChange.EXPIRED, 1)]
    await stage.passes(TICK_S)
    assert stage.ended == [("b", LeaseChange.EXPIRED, 1), ("a", LeaseChange.EXPIRED, 1)]


async def test_who_begins_to_lead_counts_all_that_are_held_anew(stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "HELD_PAGE", 2)
    stage.leading_term = None
    stage.acquire("a", "b", "c", "d", "e")
    await stage.passes(10 * TTL_S)
    assert stage.proposed == 0
    stage.leading_term = 2
    await stage.passes(TTL_S)
    assert stage.ended == []
    stage.leading_term = 3  # it ceased to lead in between
    await stage.passes(TTL_S)
    assert stage.ended == []
    await stage.passes(2 * TICK_S)
    assert [agent for agent, _, _ in stage.ended] == ["a", "b", "c", "d", "e"]


async def test_time_in_which_the_node_stood_still_does_not_count(stage: Stage) -> None:
    await stage.passes(TICK_S)
    stage.acquire("a")
    stage.now_s += 100 * TTL_S
    await stage.keeper.expire_due()
    assert stage.proposed == 0
    await stage.passes(TTL_S - BLOCKED_AFTER_S - TICK_S)
    assert stage.proposed == 0
    await stage.passes(TICK_S)
    assert stage.ended == [("a", LeaseChange.EXPIRED, 1)]


async def test_who_is_cut_offproposes_again_and_ends_nothing_that_was_renewed(stage: Stage) -> None:
    await stage.passes(TICK_S)
    stage.acquire("a", "b")
    stage.is_cut_off = True
    await stage.passes(2 * TTL_S)
    assert 1 < stage.proposed <= TTL_S / module.RETRY_S + 1
    assert stage.ended == []
    stage.decide(RenewLease(START_MS, target("a"), 1))
    stage.is_cut_off = False
    await stage.passes(module.RETRY_S + TICK_S)
    assert stage.ended == [("b", LeaseChange.EXPIRED, 1)]


async def test_what_ended_otherwise_is_notproposed(stage: Stage) -> None:
    await stage.passes(TICK_S)
    stage.database.apply([(1, 1, [append([set_op("/n", "1")], agent="b")], None)])
    stage.acquire("a", "b")
    stage.decide(ReleaseLease(START_MS, target("a"), 1), DeleteAgent(START_MS, target("b"), epoch=1))
    await stage.passes(2 * TTL_S)
    assert stage.ended == [("a", LeaseChange.RELEASED, 1), ("b", LeaseChange.RELEASED, 1)]
    assert stage.proposed <= 1  # of the deleted agent it learns when it asks
    assert not stage.keeper._counted


async def test_a_shorter_time_of_the_next_holder_counts(stage: Stage) -> None:
    await stage.passes(TICK_S)
    stage.database.apply([(1, 1, [append([set_op("/n", "1")])], None)])
    stage.acquire("a", ttl_s=1000)
    stage.decide(DeleteAgent(START_MS, target("a"), epoch=1))  # ends it without a word of the lease's own
    stage.acquire("a")
    await stage.passes(TTL_S)
    assert stage.ended[-1] == ("a", LeaseChange.EXPIRED, 2)


async def test_what_is_kept_is_bounded_by_what_is_held(stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "_SPARE_HEAP_ENTRIES", 10)
    await stage.passes(TICK_S)
    stage.acquire("held", ttl_s=3600)
    for epoch in range(1, 200):
        stage.acquire("a", ttl_s=3600)
        stage.decide(ReleaseLease(START_MS, target("a"), epoch))
        assert len(stage.keeper._dues) <= 2 * len(stage.keeper._counted) + 12
    assert len(stage.keeper._counted) == 1


async def test_a_snapshot_in_place_of_the_state_begins_anew(stage: Stage) -> None:
    await stage.passes(TICK_S)
    stage.acquire("a")
    await stage.passes(TTL_S - TICK_S)
    stage.machine.on_state_replaced()
    await stage.passes(TTL_S)
    assert stage.ended == []
    await stage.passes(2 * TICK_S)
    assert stage.ended == [("a", LeaseChange.EXPIRED, 1)]
