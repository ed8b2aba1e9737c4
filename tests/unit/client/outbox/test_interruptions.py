"""An outbox stays consistent with its file when it is interrupted or its disk is full."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import AsyncIterator, Callable, Container, Sequence
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import cast

import pytest

from tallystick import Agent, Invalid, Mutation, Overloaded, QuotaExceeded, Snapshot, Unavailable, Undecided, ops
from tallystick._common.encryption.store_keys import NO_KEYS
from tallystick._connection.calls import Calls
from tallystick._connection.environment import SystemEnvironment
from tallystick._model.json import JSON
from tallystick._model.listings import BranchInfo
from tallystick.errors import Conflict, Reason, TallystickError
from tallystick.outbox.apply_operations import apply
from tallystick.outbox.entries import Fate
from tallystick.outbox.log_client import LogClient
from tallystick.outbox.outbox import Outbox
from tallystick.outbox.reconciler import Head, rebase_mutations
from tallystick.outbox.storage import OutboxStorage
from tallystick.outbox.stored_entries import StoredEntries
from tallystick.schemas.known_schemas import KnownSchemas
from tallystick.schemas.version_cache import SchemaVersionCache
from tallystick.v1 import state_pb2
from tests.wait import until

DEADLINE_S = 20.0


class Log(LogClient):
    """A log in memory, whose answers come when they may.

    Attributes:
        refuses: what is told of an append whose first mutation has this cause.
        down: no node can be reached.
        gate: answers wait for it; what waits was decided.
        sizes: how many mutations each attempt had that was sent.
    """

    store_keys = NO_KEYS

    def __init__(self) -> None:
        self.agent = cast("Agent", SimpleNamespace(namespace="demo", name="a", branch="main"))
        self.runtime = SystemEnvironment()
        self.runtime.rng = Random(1)
        self.seq, self.state = 0, cast("JSON", {})
        self.seqs: dict[str, int] = {}
        self.refuses: dict[str, TallystickError] = {}
        self.down = False
        self.sizes: list[int] = []
        self.gate = asyncio.Event()
        self.gate.set()
        self.asked = asyncio.Event()
        self.cannot_migrate: Invalid | None = None
        self._ref, self._actor, self._epoch = state_pb2.AppendRequest().agent, "me", lambda: 0
        versions = SchemaVersionCache(KnownSchemas(()))
        self._calls = cast("Calls", SimpleNamespace(versions=versions, outgoing=versions.stamped))

    def observed(self) -> None:
        """Nothing was read."""

    async def changes_since(self, after_seq: int, ids: Container[bytes], timeout_s: float | None) -> None:
        return None

    async def seqs_of(self, ids: Container[bytes], after_seq: int, timeout_s: float | None) -> dict[bytes, int]:
        return {}

    async def branches(self, prefix: str, from_seq: int, timeout_s: float | None) -> Sequence[BranchInfo]:
        if self.down:
            raise Unavailable("down")
        return ()

    async def migrated_end(self, seq: int, timeout_s: float | None) -> int:
        if self.cannot_migrate is not None:
            raise self.cannot_migrate
        return seq

    async def send(self, attempt: bytes, timeout_s: float | None) -> int:
        if self.down:
            raise Unavailable("down")
        request = state_pb2.AppendRequest.FromString(attempt)
        self.sizes.append(len(request.mutations))
        refused = next((self.refuses[each.cause] for each in request.mutations if each.cause in self.refuses), None)
        if refused is not None:
            self.asked.set()
            await self.gate.wait()
            raise refused
        if request.idempotency_key not in self.seqs:
            if request.expected_seq != self.seq:
                raise Conflict("others wrote", reason=Reason.SEQ_CONFLICT)
            self.state = apply(self.state, [_mutation(each) for each in request.mutations])
            self.seq += len(request.mutations)
            self.seqs[request.idempotency_key] = self.seq
        self.asked.set()
        await self.gate.wait()
        return self.seqs[request.idempotency_key]

    async def find(self, attempt: bytes, timeout_s: float | None) -> int:
        return 0

    async def head(self, timeout_s: float | None) -> Snapshot:
        if self.down:
            raise Unavailable("down")
        return cast("Snapshot", SimpleNamespace(seq=self.seq, state=self.state, state_version=0, given_version=0))


def _mutation(message: state_pb2.Mutation) -> Mutation:
    from tallystick._model import convert

    return convert.mutation(message)


@contextlib.asynccontextmanager
async def opened(log: Log, path: Path, *, auto_offline: bool = True, write_back: bool = False) -> AsyncIterator[Outbox]:
    async with asyncio.timeout(DEADLINE_S):
        async with Outbox(
            log, path / "a.outbox", patience_s=0.01, auto_offline=auto_offline, write_back=write_back
        ) as box:
            yield box


class Slow:
    """A method of the file that waits until it may go on, on the file's thread."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
        self.begun, self._go_on = asyncio.Event(), threading.Event()
        loop, real = asyncio.get_running_loop(), getattr(OutboxStorage, name)

        def slow(file: OutboxStorage, *args: object, **named: object) -> object:
            loop.call_soon_threadsafe(self.begun.set)
            self._go_on.wait(DEADLINE_S)
            return real(file, *args, **named)

        monkeypatch.setattr(OutboxStorage, name, slow)

    async def cancels(self, task: asyncio.Task[object]) -> None:
        """Cancels the task while the file is at it, and lets it go on after that."""
        await self.begun.wait()
        task.cancel()
        asyncio.get_running_loop().call_soon(self._go_on.set)
        with pytest.raises(asyncio.CancelledError):
            await task


async def held(box: Outbox) -> tuple[list[object], list[object]]:
    """What it holds, and what its file does."""
    in_file = await box._entries.run(box._entries.file.entries)
    return list(box._entries.round.entries), list(in_file)


@pytest.mark.parametrize("name", ["add", "update"])
async def test_an_append_that_is_cancelled_while_it_is_written_is_kept_and_comes_home(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    log = Log()
    async with opened(log, tmp_path) as box:
        slow = Slow(monkeypatch, name)
        await slow.cancels(asyncio.ensure_future(box.append(ops.set("/n", 1))))
        assert box.state == {"n": 1}
        await box.flush()
        in_memory, in_file = await held(box)
        assert in_memory == in_file and not box.queued
        assert log.state == box.state == {"n": 1}
        assert (await box.append(ops.increment("/n"))).seq == 2


async def test_a_reconciliation_that_is_cancelled_as_it_ends_keeps_its_report(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = Log()
    async with opened(log, tmp_path) as box:
        await box.go_offline()
        await box.append(ops.set("/n", 1))
        await Slow(monkeypatch, "start_reconciliation").cancels(asyncio.ensure_future(box.reconcile()))
        assert box.is_online and box.last_report is not None
        assert [each.fate for each in box.last_report.settled] == [Fate.APPENDED]
    async with opened(log, tmp_path) as box:
        assert box.is_online and box.last_report is not None and len(box.last_report.settled) == 1


async def test_what_is_sent_when_its_caller_is_cancelled_comes_home(tmp_path: Path) -> None:
    log = Log()
    async with opened(log, tmp_path) as box:
        log.gate.clear()
        appending = asyncio.ensure_future(box.append(ops.set("/n", 1)))
        await log.asked.wait()
        appending.cancel()
        with pytest.raises(asyncio.CancelledError):
            await appending
        log.gate.set()
        await until(lambda: not box.queued)
        assert box.seq == log.seq == 1


async def test_a_refusal_in_the_middle_is_seen_though_something_is_added_meanwhile(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = Log()
    log.refuses["large"] = Invalid("too large", reason=Reason.TOO_LARGE)
    async with opened(log, tmp_path, write_back=True) as box:
        log.gate.clear()
        await box.append(ops.set("/bad", 1), cause="large")
        await log.asked.wait()
        added, go_on = asyncio.Event(), asyncio.Event()
        real = StoredEntries.run

        async def late(entries: StoredEntries, work: Callable[[], object]) -> object:
            done = await real(entries, work)
            if asyncio.current_task() is not box._sender and not added.is_set():
                added.set()
                await go_on.wait()
            return done

        monkeypatch.setattr(StoredEntries, "run", late)
        appending = asyncio.ensure_future(box.append(ops.set("/good", 2)))
        await added.wait()
        monkeypatch.setattr(StoredEntries, "run", real)
        log.gate.set()
        await until(lambda: bool(box.refused))
        go_on.set()
        await appending
        await box.flush()
        assert box.state == log.state == {"good": 2}
        await box.discard()
        assert not box._entries.refusals


async def test_opened_while_cut_off_it_is_online_again_once_nodes_answer(tmp_path: Path) -> None:
    log = Log()
    async with opened(log, tmp_path) as box:
        await box.append(ops.set("/n", 1))
    log.down = True
    async with opened(log, tmp_path) as box:
        assert not box.is_online and not box.queued
        assert (await box.append(ops.increment("/n"))).seq is None
        log.down = False
        await box.wait_online()
        assert log.state == {"n": 2} and box.seq == 2
    log.down = True
    async with opened(log, tmp_path) as box:
        assert not box.is_online
        log.down = False
        await box.wait_online()


async def test_who_may_not_go_offline_does_not_by_being_opened_again(tmp_path: Path) -> None:
    log = Log()
    async with opened(log, tmp_path) as box:
        await box.append(ops.set("/n", 1))
        log.down = True
        assert (await box.append(ops.increment("/n"))).seq is None
    async with opened(log, tmp_path, auto_offline=False) as box:
        assert box.is_online and len(box.queued) == 1
        with pytest.raises(Unavailable):
            await box.append(ops.increment("/n"))
        assert len(box.queued) == 1 and box.state == {"n": 2}


async def test_nothing_more_is_sent_once_it_went_offline(tmp_path: Path) -> None:
    log = Log()
    async with opened(log, tmp_path, write_back=True) as box:
        log.gate.clear()
        for n in range(5):
            await box.append(ops.set("/n", n))
        await log.asked.wait()
        going = asyncio.ensure_future(box.go_offline())
        await until(lambda: not box.is_online)
        sent = len(log.sizes)
        log.gate.set()
        await going
        assert len(log.sizes) == sent and log.seq + len(box.queued) == 5 and box.queued
        await box.reconcile()
        assert log.seq == 5


@pytest.mark.slow
async def test_entries_are_sent_together(tmp_path: Path) -> None:
    log = Log()
    async with opened(log, tmp_path) as box:
        await box.append(ops.set("/n", 0))
        await box.go_offline()
        for number in range(300):
            await box.append_many([Mutation.of(ops.increment("/n")), Mutation.event("note", number)])
        log.sizes.clear()
        report = await box.reconcile()
        assert log.sizes == [2 * 256, 2 * 44]
        assert [each.seq for each in report.settled] == [3 + 2 * number for number in range(300)]
        assert report.is_clean and box.state == log.state == {"n": 300} and box.seq == log.seq == 601


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("bad", [{0}, {41}, {99}, {3, 4, 60}])
async def test_of_entries_that_are_sent_together_only_the_one_that_does_not_fit_is_refused(
    tmp_path: Path, bad: set[int]
) -> None:
    log = Log()
    log.refuses["large"] = Invalid("too large", reason=Reason.TOO_LARGE)
    async with opened(log, tmp_path) as box:
        await box.go_offline()
        for number in range(100):
            await box.append(ops.append("/log", number), cause="large" if number in bad else "")
        report = await box.reconcile()
        assert {each.number - 1 for each in report.settled if each.fate is Fate.REFUSED} == bad
        assert [entry.reason for entry in box.refused] == ["TOO_LARGE"] * len(bad)
        assert box.state == log.state == {"log": [number for number in range(100) if number not in bad]}
        assert len(log.sizes) <= 10 * len(bad), "sent in halves"


async def test_an_append_to_a_state_that_cannot_be_migrated_is_refused_and_not_kept(tmp_path: Path) -> None:
    log = Log()
    async with opened(log, tmp_path) as box:
        await box.append(ops.set("/n", 1))
        log.cannot_migrate = Invalid("no upcaster starts at version 1")
        with pytest.raises(Invalid, match="no upcaster"):
            await box.append(ops.set("/n", 2))
        assert box.state == {"n": 1} and not box.queued
        await box.go_offline()
        await box.append(ops.set("/n", 3))
        with pytest.raises(Invalid, match="no upcaster"):
            await box.reconcile()
        log.cannot_migrate = None
        assert len(box.queued) == 1 and (await box.reconcile()).is_clean


def test_a_rebased_entry_has_the_version_of_the_state_and_its_events_have_their_own() -> None:
    event = Mutation("note", payload_json=b"1", schema_version=5, id=b"id")
    change = Mutation.of(ops.set("/n", 2), schema_version=2)
    for version, wanted in ((2, [0, 5]), (1, [2, 5])):
        made = rebase_mutations((event, change), Head(7, {"n": 1}, version), {"n": 2})
        assert [(each.kind, each.schema_version) for each in made] == [("state", wanted[0]), ("note", wanted[1])]
        assert made[0].id == b"id"
    (only,) = rebase_mutations((event,), Head(7, {"n": 1}, 1), {"n": 1})
    assert only == event


async def test_an_entry_of_an_older_schema_version_is_refused_alone(tmp_path: Path) -> None:
    log = Log()
    log.refuses["old"] = Conflict("the state has version 2", reason=Reason.STATE_VERSION)
    async with opened(log, tmp_path) as box:
        await box.go_offline()
        await box.append(ops.set("/a", 1), cause="old")
        await box.append(ops.set("/b", 2))
        report = await box.reconcile()
        assert [each.fate for each in report.settled] == [Fate.REFUSED, Fate.APPENDED] and not report.branch


async def test_refused_entries_are_there_when_it_is_opened_again(tmp_path: Path) -> None:
    log = Log()
    async with opened(log, tmp_path) as box:
        await box.go_offline()
        await box.append(ops.set("/a", 1))
        await box.append(ops.set("/b", 2))
        log.seq = 1  # others wrote
        assert [each.fate for each in (await box.reconcile(on_interference="refuse")).settled] == [Fate.REFUSED] * 2
        await box.append(ops.set("/c", 3))
    async with opened(log, tmp_path) as box:
        assert [entry.mutations[0].operations for entry in box.refused] == [(ops.set("/a", 1),), (ops.set("/b", 2),)]
        await box.discard(1)
    async with opened(log, tmp_path) as box:
        assert [entry.number for entry in box.refused] == [2]


async def test_decided_entries_make_room(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tallystick.outbox.storage.MAX_ENTRIES", 5)
    monkeypatch.setattr("tallystick.outbox.stored_entries.KEPT_ENTRIES", 7)
    log = Log()
    async with opened(log, tmp_path) as box:
        for _ in range(30):
            await box.append(ops.increment("/n"))
            assert len(await box._entries.run(box._entries.file.entries)) <= 8
        await box.go_offline()
        for _ in range(5):
            await box.append(ops.increment("/n"))
        with pytest.raises(QuotaExceeded, match="5 unsent entries"):
            await box.append(ops.increment("/n"))
        await box.flush()
        for _ in range(4):
            await box.append(ops.increment("/n"))
    log.down = True
    async with opened(log, tmp_path) as box:
        assert box.state == {"n": 39} and len(box.queued) == 4 and box.seq == 35
        log.down = False
        assert (await box.reconcile()).is_clean
        assert log.state == box.state == {"n": 39}


@pytest.mark.slow
async def test_the_file_is_written_anew_though_something_always_waits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tallystick.outbox.stored_entries.KEPT_ENTRIES", 10)
    log = Log()
    log.refuses["large"] = Invalid("too large", reason=Reason.TOO_LARGE)
    async with opened(log, tmp_path, write_back=True) as box:
        for number in range(200):
            await box.append(ops.append("/log", number), cause="large" if number == 50 else "")
        in_file = await box._entries.run(box._entries.file.entries)
        assert len(in_file) - len(box.queued) < 100
        await box.flush()
        expected = {"log": [number for number in range(200) if number != 50]}
        assert box.state == log.state == expected and [entry.number for entry in box.refused] == [51]
    log.down = True
    async with opened(log, tmp_path) as box:
        assert box.state == expected and box.seq == 199 and [entry.number for entry in box.refused] == [51]


async def test_an_append_is_told_its_seq_though_the_sender_sent_it_and_forgot_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tallystick.outbox.stored_entries.KEPT_ENTRIES", 0)
    log = Log()
    async with opened(log, tmp_path) as box:
        async with box._busy:
            cancelled = asyncio.ensure_future(box.append(ops.set("/n", 1)))
            await until(lambda: len(box.queued) == 1)
            cancelled.cancel()
            await asyncio.wait((cancelled,))
            appending = asyncio.ensure_future(box.append(ops.increment("/n")))
            await until(lambda: len(box.queued) == 2)
        assert (await appending).seq == 2
        assert log.sizes == [2] and box.state == {"n": 2}


@pytest.mark.parametrize("sender_is_first", [False, True])
async def test_an_append_whose_caller_was_told_that_it_was_not_done_is_not_sent_with_others(
    tmp_path: Path, *, sender_is_first: bool
) -> None:
    log = Log()
    async with opened(log, tmp_path, auto_offline=False) as box:
        await box.append(ops.set("/n", 0))
        log.down = True
        if not sender_is_first and box._sender is not None:
            box._sender.cancel()
        async with box._busy:
            cancelled = asyncio.ensure_future(box.append(ops.increment("/n")))
            await until(lambda: len(box.queued) == 1)
            cancelled.cancel()
            await asyncio.wait((cancelled,))
            told = asyncio.ensure_future(box.append(ops.increment("/n", 10)))
            await until(lambda: len(box.queued) == 2)
        with pytest.raises(Undecided if sender_is_first else Unavailable):
            await told
        expected = {"n": 11 if sender_is_first else 1}
        assert box.state == expected
    log.down = False
    async with opened(log, tmp_path) as box:
        await box.flush()
        assert box.state == log.state == expected


class Full:
    """A disk without room from the k-th change of the file on, for as long as it is."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.left = -1
        for name in ("add", "update", "remove", "start_reconciliation"):
            self._fill(monkeypatch, name)

    def _fill(self, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
        real = getattr(OutboxStorage, name)

        def checked(file: OutboxStorage, *args: object, **named: object) -> object:
            if self.left == 0:
                raise Overloaded("no room", reason=Reason.DISK_FULL)
            self.left -= 1
            return real(file, *args, **named)

        monkeypatch.setattr(OutboxStorage, name, checked)


@pytest.mark.slow
@pytest.mark.parametrize("auto_offline", [True, False])
@pytest.mark.parametrize("k", range(4))
async def test_on_a_full_disk_what_was_told_is_so(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, k: int, *, auto_offline: bool
) -> None:
    log, full = Log(), Full(monkeypatch)
    async with opened(log, tmp_path, auto_offline=auto_offline) as box:
        full.left = k
        try:
            await box.append(ops.increment("/n"))
            is_kept = True
        except Undecided:
            is_kept = True
        except Overloaded:
            is_kept = False
        assert box.state == ({"n": 1} if is_kept else {})
        full.left = -1
        await box.flush()
        assert log.state == box.state
    async with opened(log, tmp_path) as box:
        await box.flush()
        assert log.state == box.state == ({"n": 1} if is_kept else {})
        assert log.seq == box.seq == int(is_kept)


async def test_a_closed_outbox_takes_nothing_and_its_file_is_free(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = Log()
    async with opened(log, tmp_path) as box:
        slow = Slow(monkeypatch, "close")
        await slow.cancels(asyncio.ensure_future(box.__aexit__(None, None, None)))
        with pytest.raises(Unavailable):
            await box.append(ops.set("/n", 1))
    async with opened(log, tmp_path) as box:
        assert box.is_online
