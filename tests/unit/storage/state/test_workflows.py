"""The commands of workflows on a database: their limits, repeated requests, the format, and the work of a claim."""

from __future__ import annotations

import hashlib
import itertools
import json
import random
from contextlib import closing
from copy import replace

import pytest

from tallystick import Invalid, Reason
from tallystick._model.digests import digest_of
from tallystick._model.names import QUESTIONS
from tallystick_node.core import limits, payloads
from tallystick_node.core.agent_deletions import DeleteAgents
from tallystick_node.core.erasures import EraseAgent
from tallystick_node.core.leases import AcquireLease, ExpireLease, ReleaseLease
from tallystick_node.core.logs import DeleteAgent
from tallystick_node.core.types import Refusal
from tallystick_node.core.workflows import inbox, output, runs, schedules
from tallystick_node.core.workflows.records import Cancel, OutputEvent, OutputKind, RunStatus, Work
from tallystick_node.encoding.commands import decode_commands, encode_command
from tallystick_node.encoding.steps import completed_mutation, step_begun_mutation
from tallystick_node.storage.encryption.databases import encrypted_databases
from tallystick_node.storage.errors import DatabaseDamagedError, DiskFullError
from tallystick_node.storage.state import run_listings, workflow_rows, workflow_schema
from tallystick_node.storage.state.database import Database
from tallystick_node.storage.state.verify import verify
from tallystick_node.storage.state.workflow_schema import Stage, load_stage
from tests.cluster.harness.planted import files_with
from tests.unit.storage.encryption.database_helpers import BOTH, PLANTED
from tests.unit.storage.state.helpers import START_MS, append, delete_agent, set_op, target

NOW = START_MS
LATER = NOW + 86_400_000


class Store:
    """A database whose commands pass through their checks and their encoding."""

    def __init__(self, path, **options):
        self.database = Database.open(path, **options)
        self.rows = self.database.reads.workflows
        self.claims = 0

    def close(self):
        self.database.close()

    def all(self, commands):
        decoded = [each for command in commands for each in decode_commands(encode_command(command))]
        (results,) = self.database.apply([(self.database.applied_index + 1, 1, decoded, None)])
        return [each.outcome for each in results]

    def do(self, command):
        return self.all([command])[0]

    def start(self, agent="a", run_id="r", **options):
        return self.do(start(agent, run_id, **options)).runs[0]

    def claim(self, agent="a", **options):
        self.claims += 1
        return self.do(claim(agent=agent, key=str(self.claims), **options)).runs[0]

    def now(self, run):
        return self.rows.run_numbered(run.number)


def start(agent="a", run_id="r", **options):
    return runs.StartRun(NOW, target(agent), run_id, "w", b"[]", **options)


def claim(prefix="", agent="", key="key", limit=1, now=NOW, max_recoveries=1):
    return runs.ClaimRuns(now, "demo", ("w",), (max_recoveries,), prefix, agent, "worker", key, 1000, limit)


def end(run, status=RunStatus.DONE):
    return runs.EndRun(NOW, run.target, run.number, run.epoch, status, b"null")


def emit(run, *events, batch=1):
    return output.AddOutput(NOW, run.target, run.number, run.epoch, batch, events)


def schedule(agent, due_unix_ms):
    return schedules.SetSchedule(NOW, target(agent), "s", "w", b"[]", "@daily", "", due_unix_ms)


def take(target, epoch, message, name):
    mutations = step_begun_mutation(name, 1, b"", ""), completed_mutation(name, 1, message.value, "")
    return inbox.TakeMessage(NOW, target, epoch, message.number, name, *mutations)


@pytest.fixture
def store(tmp_path):
    with closing(Store(tmp_path / "state.db")) as store:
        yield store
        verify(store.database._sql)


@pytest.mark.parametrize("has_marks", [True, False])
def test_a_child_that_is_started_again_keeps_its_token(store, has_marks):
    child = start("child", parent=store.start().number, has_marks=has_marks)
    first = store.do(child).runs[0]
    store.do(DeleteAgent(NOW, first.target))
    assert (store.do(replace(child, time_unix_ms=LATER)).runs[0].token == first.token) is has_marks
    assert store.do(replace(child, target=target("other"))).runs[0].token != first.token


def test_a_suspect_holds_a_busy_worker_back_only_for_a_time(store):
    def claimed(after_ms):
        command = replace(claim(key=f"at {after_ms}", limit=5, now=NOW + after_ms), isolates=True)
        return [run.agent for run in store.do(command).runs]

    for agent in ("busy", "suspect", "next"):
        store.start(agent)
    store.claim("busy")
    store.do(ReleaseLease(NOW, target("suspect"), store.claim("suspect").epoch))
    wait_ms, alone_ms = limits.SUSPECT_WAIT_MS, limits.SUSPECT_ALONE_MS
    assert [claimed(each) for each in (1, wait_ms, alone_ms, wait_ms + alone_ms)] == [[], ["suspect"], [], ["next"]]


def test_the_format_changes_only_with_the_first_row(store):
    missing = b'{"$payload":"%b"}' % (b"ab" * 32)
    store.all(
        [
            append([set_op("/n", "1")]),
            replace(start(), arguments=missing),
            inbox.SendMessage(NOW, target(), "k", missing),
            claim(),
            runs.CancelRun(NOW, target(), "r"),
            runs.PassOnChanges(NOW),
            runs.ResumeRuns(NOW),
            runs.RemoveEndedRuns(NOW, NOW, NOW),
            schedules.DeleteSchedule(NOW, target(), "s"),
            schedules.FireSchedule(NOW, target(), "s", 1, 2),
        ]
    )
    assert (load_stage(store.database._sql), store.database.position) == (Stage.UNUSED, 1)
    assert store.rows.first_due(Work("demo", ["w"], "a", ""), NOW) is None
    store.start()
    assert load_stage(store.database._sql) is Stage.UNLINKED
    store.start("b", has_marks=True)
    assert load_stage(store.database._sql) is Stage.LINKED
    assert [run.agent for run in store.rows.listed(run_listings.RunFilter("demo", workflow="w"), 0, 9)[0]] == ["b", "a"]


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("room_pages", [0, 60])
def test_a_full_disk_undoes_the_first_use_of_workflows(store, tmp_path, room_pages):
    commands = [start(), replace(start("b"), arguments=b'"%b"' % (b"x" * 400_000)), claim(limit=2)]
    with closing(Store(tmp_path / "full.db", waiting_commands=10)) as full:
        for each in (store, full):
            each.do(append([set_op("/n", "1")]))
        sql = full.database._sql
        sql.execute(f"PRAGMA max_page_count = {sql.row('PRAGMA page_count')[0] + room_pages}")
        with pytest.raises(DiskFullError):
            full.all(commands)
        assert (load_stage(sql), full.rows.run(target(), "r")) == (Stage.UNUSED, None)
        sql.execute("PRAGMA max_page_count = 100000")
        assert full.all(commands) == store.all(commands)
        assert full.database.digest == store.database.digest


@pytest.mark.slow(keep=2)
@pytest.mark.parametrize("copy", [Database.export, Database.rewrite], ids=["snapshot", "compaction"])
@pytest.mark.parametrize("keys", [None, BOTH], ids=["plain", "encrypted"])
def test_a_copy_of_the_file_has_the_runs_and_is_encrypted_like_it(tmp_path, copy, keys):
    with encrypted_databases(tmp_path, keys):
        with closing(Store(tmp_path / "state.db")) as store:
            store.all([start(run_id=PLANTED), inbox.SendMessage(NOW, target(), PLANTED, b"1"), schedule("a", LATER)])
            copy(store.database, tmp_path / "copy.db")
            assert bool(files_with(PLANTED, tmp_path)) == (keys is None)
        with closing(Store(tmp_path / "copy.db")) as store:
            assert (store.claim().id, store.rows.first_message(target()).key) == (PLANTED, PLANTED)


def test_checksums_do_not_depend_on_which_characters_python_knows(store, monkeypatch):
    row_sum, texts = workflow_schema.row_sum, []
    monkeypatch.setattr(workflow_schema, "row_sum", lambda *row: texts.append(repr(row)) or row_sum(*row))
    run = store.start(run_id="é", actor="\U0001fae8")
    assert store.now(run).actor == "\U0001fae8" and texts and all(text.isascii() for text in texts)


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize(
    "damage",
    [
        "UPDATE runs SET epoch = 9",
        "UPDATE run_texts SET text = x'31'",
        "UPDATE messages SET taker = 'x'",
        "UPDATE schedules SET due_unix_ms = 1",
        "UPDATE workflows SET last_number = 1",
        "DELETE FROM run_texts",
        "DELETE FROM runs",
    ],
)
def test_verify_finds_damaged_and_missing_rows(tmp_path, damage):
    with closing(Store(tmp_path / "state.db")) as store:
        store.all([start(), inbox.SendMessage(NOW, target(), "k", b"1"), schedule("a", LATER)])
        store.database._sql.execute(damage)
        with pytest.raises(DatabaseDamagedError):
            verify(store.database._sql)


def test_every_message_that_can_be_sent_can_be_taken(store):
    def nested(depth):
        return inbox.SendMessage(NOW, target(), "k", b"[" * depth + b"]" * depth)

    with pytest.raises(Invalid, match="nested deeper"):
        store.do(nested(limits.JSON_DEPTH))
    message = store.do(nested(limits.JSON_DEPTH - 1)).message
    assert store.do(take(target(), 0, message, "s")).message.taker == "s"


def test_taking_a_message_counts_as_progress(store):
    store.start()
    for number in range(3):
        run, message = store.claim(), store.do(inbox.SendMessage(NOW, target(), str(number), b"1")).message
        store.all([take(run.target, run.epoch, message, f"s{number}"), ExpireLease(NOW, run.target, run.epoch, 0)])
    assert (store.now(run).status, store.now(run).recoveries) == (RunStatus.QUEUED, 3)


@pytest.mark.parametrize("status", [RunStatus.DONE, RunStatus.FAILED])
def test_a_repeated_start_does_not_execute_the_run_that_it_continued_again(store, status):
    first = store.start()
    assert store.start(run_id="again", continues=True).number == first.number
    store.do(end(store.claim(), status))
    repeated = store.start(run_id="again", continues=True)
    assert (repeated.number, repeated.status) == (first.number, status)
    assert store.start(run_id="another", continues=True).status is RunStatus.QUEUED


def test_repeated_requests_of_a_worker_change_nothing(store):
    store.all([start("a"), start("b"), start("a", "next")])
    (run,) = store.do(claim()).runs
    assert store.do(claim()).runs == (run,)
    suspend = runs.SuspendRun(NOW, run.target, run.number, run.epoch, wake_unix_ms=NOW)
    store.do(suspend)
    again = store.claim()
    assert store.do(suspend).reason is Reason.STALE_OWNER and store.now(run) == again
    store.do(end(again))
    following = store.claim()
    assert store.do(end(again)).replayed and store.now(following).status is RunStatus.RUNNING


@pytest.mark.parametrize("had_work", [False, True])
def test_a_claim_that_arrives_after_its_repetition_takes_no_run(store, had_work):
    store.start("first", at_unix_ms=0 if had_work else LATER)
    repeated = replace(claim(), is_repeated=True)
    claimed = store.do(repeated).runs
    assert len(claimed) == had_work and store.do(repeated).runs == claimed
    store.all([*map(end, claimed), start("new")])
    assert [each.runs for each in store.all([claim(), repeated])] == [(), ()]
    assert [run.agent for run in store.do(replace(claim(), holder="another")).runs] == ["new"]


@pytest.mark.parametrize("removal", [delete_agent("a"), EraseAgent(NOW, target(), "q/", keeps_keys=True)])
def test_no_delayed_request_of_a_worker_or_schedule_brings_an_agent_back(store, removal):
    setting, taking = replace(schedule("a", NOW), key="k"), replace(claim(), is_repeated=True)
    message = store.all([setting, start(), inbox.SendMessage(NOW, target(), "k", b"1")])[-1].message
    (run,) = store.do(taking).runs
    assert not isinstance(store.do(replace(removal, epoch=run.epoch)), Refusal)
    position = store.database.position
    assert store.do(setting).schedule.name == "s"
    store.all(
        [
            taking,
            emit(run, OutputEvent(OutputKind.VALUE, "s", 1, b"1")),
            take(target(), run.epoch, message, "s"),
            take(target(), 0, message, "s"),
            runs.SuspendRun(NOW, run.target, run.number, run.epoch),
            end(run),
            runs.CancelRun(NOW, target(), "r"),
            runs.RetryRun(NOW, target(), "r", 0),
            schedules.FireSchedule(NOW, target(), "s", NOW, LATER),
        ]
    )
    assert (store.database.position, store.rows.count_rows(target(), 9)) == (position, 0)
    store.do(replace(setting, key="new"))
    assert store.rows.schedule(target(), "s") is not None


def test_a_delayed_change_of_a_schedule_undoes_no_later_one(store):
    changes = [
        schedules.DeleteSchedule(NOW, target(), "s", "0"),
        replace(schedule("a", LATER), key="1"),
        schedules.DeleteSchedule(NOW, target(), "s", "2"),
        replace(schedule("a", LATER), cron="@hourly", key="3"),
    ]
    for count, cron in enumerate([None, "@daily", None, "@hourly"]):
        for attempt in (changes[count], *changes[:count]):
            store.do(attempt)
            assert getattr(store.rows.schedule(target(), "s"), "cron", None) == cron


@pytest.mark.parametrize("work", [("other", "", ""), ("demo", "b", ""), ("demo", "", "a")])
def test_the_name_of_another_worker_gives_no_runs_beyond_the_own_agents(store, work):
    namespace, prefix, agent = work
    store.all([start("a/1"), claim(), runs.CancelRun(NOW, target("a/1"), "r")])
    assert store.do(replace(claim(prefix, agent), namespace=namespace)).runs == ()
    assert store.rows.cancelled_of(Work(namespace, ["w"], prefix, agent), "worker") == []


def test_a_run_without_a_timer_is_due_although_the_clock_has_gone_back(store):
    store.all([start("a"), start("a", "second"), start("later", at_unix_ms=NOW + 1)])
    run = store.claim(now=1000)
    store.do(runs.SuspendRun(NOW, run.target, run.number, run.epoch, LATER, wants_message=True))
    assert store.do(claim(now=1000)).runs == ()
    store.do(inbox.SendMessage(NOW, target(), "k", b"1"))
    assert store.rows.first_due(Work("demo", ["w"], "", ""), 1000) == (0, run.number)
    store.do(end(store.claim(now=1000)))
    assert store.claim(now=1000).id == "second"


def test_a_claim_without_cluster_time_fires_no_timer_and_begins_no_time_limit(store):
    store.all([start("later", at_unix_ms=NOW + 1), start("begun", timeout_ms=5), start("new", timeout_ms=5)])
    begun = store.claim("begun")
    store.do(ExpireLease(NOW, begun.target, begun.epoch, 0))
    claimed = store.do(replace(claim(now=LATER, limit=9), ignores_time=True)).runs
    found = [(run.agent, run.deadline_unix_ms, run.cancel) for run in claimed]
    assert found == [("begun", NOW + 5, Cancel.NONE), ("new", 0, Cancel.NONE)]


def test_runs_keep_their_order_although_the_clocks_of_nodes_differ(store):
    store.all([start(run_id="first"), replace(start(run_id="second"), time_unix_ms=NOW - 500)])
    assert store.claim().id == "first"


def test_a_cancel_that_comes_just_before_a_suspension_is_not_lost(store):
    store.start()
    for knows_cancel, status in [(False, RunStatus.QUEUED), (True, RunStatus.WAITING)]:
        run = store.claim()
        store.do(runs.CancelRun(NOW, target(), "r"))
        store.do(runs.SuspendRun(NOW, run.target, run.number, run.epoch, LATER, knows_cancel=knows_cancel))
        assert store.now(run).status is status


def test_queue_inbox_and_schedules_refuse_more_than_their_limits(store, monkeypatch):
    for name in ("QUEUED_RUNS", "INBOX_MESSAGES", "SCHEDULES"):
        monkeypatch.setattr(limits, name, 1)

    def reasons(name):
        message, scheduled = inbox.SendMessage(NOW, target(), name, b"1"), replace(schedule("a", LATER), name=name)
        return [getattr(each, "reason", None) for each in store.all([start(run_id=name), message, scheduled])]

    assert reasons("first") == reasons("first") == [None] * 3
    assert reasons("second") == [Reason.RUN_QUOTA, Reason.INBOX_QUOTA, Reason.RUN_QUOTA]


def test_a_worker_that_has_lost_its_lease_changes_nothing(store):
    store.start()
    message, lost = store.do(inbox.SendMessage(NOW, target(), "k", b"1")).message, store.claim()
    taking, emitting = take(target(), lost.epoch, message, "s"), emit(lost, OutputEvent(OutputKind.VALUE, "s", 1, b"1"))
    store.all([taking, emitting, emitting, ExpireLease(NOW, lost.target, lost.epoch, 0)])
    run = store.claim()
    outcomes = store.all([taking, replace(emitting, batch=2), end(lost)])
    assert [each.reason for each in outcomes] == [Reason.STALE_OWNER] * 3
    assert (store.now(run), run.outputs) == (run, 1)


def test_a_paused_store_fires_no_schedule_and_gives_no_run_to_a_worker(store):
    store.all([schedule("a", NOW), start("b")])
    store.rows.set_paused(is_paused=True)
    fire = schedules.FireSchedule(NOW, target(), "s", NOW, LATER)
    assert (store.do(fire).schedule.last_run, store.do(claim()).runs) == (0, ())
    assert store.all([runs.ResumeRuns(NOW), fire])[1].schedule.last_run


def test_a_question_that_is_answered_or_withdrawn_wakes_its_run_in_the_same_command(store):
    question = f"{QUESTIONS}{digest_of('a')}/q"
    store.start()
    for ending in (append([set_op("/answer", "1")], agent=question), delete_agent(question)):
        run = store.claim()
        store.all([delete_agent(question), append([set_op("/text", "1")], agent=question)])
        store.do(runs.SuspendRun(NOW, run.target, run.number, run.epoch, questions=("q",)))
        assert store.now(run).status is RunStatus.WAITING
        store.do(ending)
        assert store.now(run).status is RunStatus.QUEUED


def test_a_schedule_fires_although_a_client_has_taken_the_id_of_its_run(store):
    number = store.do(schedule("a", NOW)).schedule.number
    store.do(replace(start(run_id=f"schedule-{number}-{NOW // 1000}"), arguments=b"[1]"))
    fire = schedules.FireSchedule(NOW, target(), "s", NOW, LATER)
    store.all([fire, fire])
    assert [run.schedule for run in store.rows.unended(target(), 10)] == ["", "s"]


def test_a_cancel_reaches_a_child_that_was_on_its_way_but_none_of_the_cleanup(store):
    store.start()
    parent = store.claim().number
    store.do(runs.CancelRun(NOW, target(), "r"))
    assert store.start("b", parent=parent, inherits_cancel=True).status is RunStatus.CANCELLED
    assert store.start("c", parent=parent).status is RunStatus.QUEUED
    store.do(runs.CancelRun(NOW, target(), "r", is_forced=True))
    assert store.start("d", parent=parent).status is RunStatus.CANCELLED


def test_a_cancel_reaches_many_children_in_several_commands(store, monkeypatch):
    monkeypatch.setattr(limits, "RUNS_CANCELLED_AT_ONCE", 3)
    store.start()
    parent = store.claim()
    family = [store.start(f"child{number}", parent=parent.number) for number in range(4)]
    family += [store.start(f"grand{number}", parent=family[-1].number) for number in range(4)]
    store.do(runs.CancelRun(NOW, target(), "r"))
    cleanup, cancelled = store.start("cleanup", parent=parent.number), []
    for _ in range(3):
        cancelled.append(sum(store.now(run).status is RunStatus.CANCELLED for run in family))
        store.do(runs.PassOnChanges(NOW))
    assert (cancelled, store.rows.first_pending_cancel()) == ([3, 6, 8], None)
    assert (store.now(parent).cancel, store.now(cleanup).cancel) == (Cancel.REQUESTED, Cancel.NONE)


def waiters_of(store, awaited, count):
    waiters = []
    for number in range(count):
        run = store.claim(store.start(f"waiter/{awaited.number}/{number}").agent)
        waiters += store.do(runs.SuspendRun(NOW, run.target, run.number, run.epoch, runs=(awaited.number,))).runs
    return waiters


@pytest.mark.parametrize(
    "ending", [delete_agent("a"), start(run_id="new", if_busy=runs.IfBusy.INTERRUPT)], ids=["deleted", "ended"]
)
def test_the_waiters_of_runs_are_woken_in_several_commands(store, monkeypatch, ending):
    monkeypatch.setattr(limits, "RUNS_WOKEN_AT_ONCE", 3)
    waiters, woken = [*waiters_of(store, store.start(), 4), *waiters_of(store, store.start(run_id="next"), 4)], []
    for command in (ending, runs.PassOnChanges(NOW), runs.PassOnChanges(NOW)):
        store.do(command)
        woken.append((sum(store.now(run).status is RunStatus.QUEUED for run in waiters), store.rows.has_pending()))
    assert woken == [(3, True), (6, True), (8, False)]


def test_waiters_that_an_end_has_not_reached_wait_for_the_retry(store, monkeypatch):
    monkeypatch.setattr(limits, "RUNS_WOKEN_AT_ONCE", 1)
    _, last = waiters_of(store, store.start(), 2)
    store.all([end(store.claim(), RunStatus.FAILED), runs.RetryRun(NOW, target(), "r", 0), runs.PassOnChanges(NOW)])
    assert (store.now(last).status, store.rows.has_pending()) == (RunStatus.WAITING, False)
    store.do(end(store.claim()))
    assert store.now(last).status is RunStatus.QUEUED


@pytest.mark.parametrize(("limit", "deleted"), [(5, 1), (6, 2), (12, 3)])
def test_the_rows_of_workflows_count_in_the_limit_of_a_deletion(store, monkeypatch, limit, deleted):
    monkeypatch.setattr(limits, "DELETED_MUTATIONS", limit)
    for agent in ("t/a", "t/b", "t/c"):  # Each has a mutation and five rows.
        store.all([start(agent), schedule(agent, LATER), inbox.SendMessage(NOW, target(agent), "k", b"1")])
        run = store.claim(agent)
        store.all([emit(run, *[OutputEvent(OutputKind.VALUE, "s", 1, b"1")] * 2), end(run)])
    assert len(store.do(DeleteAgents(NOW, "demo", prefixes=("t/",), is_batch=True)).deleted) == deleted


def test_a_circle_is_found_behind_waits_that_have_none(store):
    store.all([start(agent) for agent in "abcd"])
    a, b, c, d = (store.claim(agent) for agent in "abcd")
    store.do(runs.SuspendRun(NOW, b.target, b.number, b.epoch, runs=(c.number,)))
    store.do(runs.SuspendRun(NOW, d.target, d.number, d.epoch, runs=(c.number, a.number)))
    refusal = store.do(runs.SuspendRun(NOW, a.target, a.number, a.epoch, runs=(b.number, c.number, d.number)))
    assert (refusal.reason, refusal.metadata["awaited"]) == (Reason.RUN_CIRCLE, str(d.number))


def test_a_run_continues_when_the_agent_of_the_run_that_it_awaits_is_deleted(store):
    awaited, _ = store.start("b"), store.start()
    run = store.claim()
    store.do(runs.SuspendRun(NOW, run.target, run.number, run.epoch, runs=(awaited.number,)))
    assert store.now(run).status is RunStatus.WAITING
    store.do(delete_agent("b"))
    assert (store.now(awaited), store.claim().number) == (None, run.number)


def test_odd_usage_figures_are_summed_or_left_out(store):
    parent = store.start("parent")
    store.start(parent=parent.number)
    run = store.claim()
    odd = b'{"int":18446744073709551615,"float":1e308,"less":-9223372036854775808}'
    many = json.dumps(dict.fromkeys(map(str, range(100)), 1)).encode()
    store.do(emit(run, *[OutputEvent(OutputKind.USAGE, "s", 1, text) for text in (odd, many)]))
    store.do(emit(run, OutputEvent(OutputKind.USAGE, "s", 1, odd), batch=2))
    sums = json.loads(store.now(parent).usage)
    assert (sums["int"], sums["float"], sums["less"], len(sums)) == (2.0**65, 1e308, -(2.0**64), limits.USAGE_NAMES)
    with pytest.raises(Invalid, match="10001 events"):
        store.do(emit(run, *[OutputEvent(OutputKind.RESET, "s", 1, b"")] * 10_001))


def test_one_command_removes_a_limited_amount_of_output(store, monkeypatch):
    monkeypatch.setattr(limits, "RUN_OUTPUT_BYTES", 200)
    for agent in "abcde":
        store.start(agent)
        run = store.claim(agent)
        store.all([emit(run, OutputEvent(OutputKind.VALUE, "s", 1, b"1")), end(run)])
    store.do(runs.RemoveEndedRuns(LATER, 0, LATER))
    assert [run.agent for run in store.rows.ended(LATER, 10, with_output=True)] == ["c", "d", "e"]
    store.do(runs.RemoveEndedRuns(LATER, LATER, 0))
    assert [run.agent for run in store.rows.ended(LATER, 10)] == ["e"]


def test_a_run_that_is_removed_before_its_output_releases_the_payloads_of_that(store):
    manifest = payloads.manifest_of([payloads.ChunkRef(hashlib.sha256(b"x").digest(), 1)])
    store.all([payloads.PutChunks(NOW, "demo", (b"x",)), payloads.PutPayload(NOW, "demo", manifest), start()])
    run, wanted = store.claim(), payloads.payload_id(manifest)
    event = OutputEvent(OutputKind.VALUE, "s", 1, b'{"$payload":"%b"}' % wanted.hex().encode())
    for commands, count in [([emit(run, event, event), end(run)], 1), ([runs.RemoveEndedRuns(LATER, LATER, 0)], 0)]:
        store.all(commands)
        assert store.database._tables.payloads.payload("demo", wanted).references == count


def test_a_claim_gets_the_oldest_ready_runs_of_its_agents(store):
    agents = ["x/1", "x/2", "x/3", "x/4", "y/3", "y/1", "y/10", "z/1"]
    store.all([start(agent) for agent in agents] + [start("y/later", at_unix_ms=LATER)])
    store.all([replace(start("y/other"), workflow="other"), start("y/held")])
    assert not isinstance(store.do(AcquireLease(NOW, target("y/held"), "someone", 1000)), Refusal)
    for prefix, agent, limit, wanted in [
        ("y/", "", 2, ["y/3", "y/1"]),
        ("y/", "", 9, ["y/3", "y/1", "y/10"]),
        ("", "y/1", 9, ["y/1"]),
        ("y/l", "", 9, []),
        ("y/o", "", 9, []),
        ("", "", 9, agents),
    ]:
        assert [run.agent for run in store.rows.ready(Work("demo", ["w"], prefix, agent), NOW, limit)] == wanted
    assert store.rows.first_due(Work("demo", ["w"], "y/l", ""), NOW)[0] == LATER


@pytest.mark.slow
@pytest.mark.parametrize(
    ("others", "at_unix_ms", "prefix"),
    [("x/", LATER, ""), ("x/", LATER, "y/"), ("y/", LATER, "y/"), ("x/", 0, "y/"), ("y/", 0, "y/")],
    ids=["asleep", "others asleep", "own asleep", "others queued", "own queued"],
)
def test_the_work_for_a_run_does_not_grow_with_the_number_of_runs(store, others, at_unix_ms, prefix):
    def instructions(count):
        names = [f"{others}{count}/{number}" for number in range(count)]
        store.all([start(name, at_unix_ms=at_unix_ms) for name in names])
        store.all([schedule(name, at_unix_ms or NOW) for name in names[::4]])
        work, done = Work("demo", ["w"], prefix, ""), []
        store.database._sql._connection.set_progress_handler(lambda: done.append(1), 1)
        store.rows.first_due(work, NOW)
        store.rows.due_schedules(work, NOW, 1)
        store.start(f"y/new{count}")
        run = store.claim("", prefix=prefix)
        store.rows.cancelled_of(work, "worker")
        store.all([runs.CancelRun(NOW, run.target, run.id), end(run), runs.RemoveEndedRuns(NOW, NOW, NOW)])
        store.database._sql._connection.set_progress_handler(None, 0)
        return len(done)

    few = instructions(10)
    assert instructions(400) < few + 200


def instructions_of(store, function):
    done = []
    store.database._sql._connection.set_progress_handler(lambda: done.append(1), 1)
    function()
    store.database._sql._connection.set_progress_handler(None, 0)
    return len(done)


@pytest.mark.slow
@pytest.mark.parametrize("apart_ms", [0, 1])
def test_a_backlog_of_others_is_passed_once_and_is_not_read_for_a_listing(store, apart_ms):
    def costs(count):
        names = [f"{count}{customer}/{number}" for customer in "xy" for number in range(count)]
        store.all([replace(start(name), time_unix_ms=NOW + at * apart_ms) for at, name in enumerate(names)])
        store.do(replace(start(f"{count}z/1", has_marks=True), workflow=f"rare{count}"))
        for _ in range(2):
            store.claim("", prefix=f"{count}y/")
        looks = [
            lambda: store.claim("", prefix=f"{count}y/"),
            lambda: store.rows.listed(run_listings.RunFilter("demo", prefix=f"{count}z/"), 0, 100),
            lambda: store.rows.listed(run_listings.RunFilter("demo", workflow=f"rare{count}"), 0, 100),
        ]
        return [instructions_of(store, look) for look in looks]

    for few, many in zip(costs(10), costs(200), strict=True):
        assert many < few + 100


@pytest.mark.slow
@pytest.mark.parametrize("has_marks", [False, True], ids=["format 5", "format 6"])
def test_claims_and_listings_find_what_a_scan_of_all_runs_finds(store, monkeypatch, has_marks):
    monkeypatch.setattr(run_listings, "_LISTING_REACHES", (2, 9))
    monkeypatch.setattr(workflow_rows, "_RUNS_KEPT", 20)
    rng, started, prefixes = random.Random(1), [], ["", "x/", "y/", "y/1", "y/12"]
    for number in range(80):
        command = start(f"{rng.choice('xy')}/{rng.randrange(20)}", str(number), has_marks=has_marks)
        started += store.do(replace(command, time_unix_ms=NOW + rng.randrange(5), workflow=rng.choice("wwv"))).runs
        if rng.random() < 0.4:
            claimed = store.do(claim(rng.choice(prefixes[2:]), key=str(number))).runs
            store.all([replace(end(run), time_unix_ms=NOW + number) for run in claimed])
        every = [store.now(run) for run in started]
        ready = sorted((run.ready_unix_ms, run) for run in every if run.ready_unix_ms and run.workflow == "w")
        for prefix in prefixes:
            own = [run for _, run in ready if run.agent.startswith(prefix)]
            assert store.rows.ready(Work("demo", ["w"], prefix, ""), NOW, 2) == own[:2]
    times = [0, NOW + 2, NOW + 70], [0, NOW + 4]
    for parts in itertools.product(prefixes, ["", "y/1"], ["", "v"], [(), (RunStatus.DONE,)], *times):
        wanted = run_listings.RunFilter("demo", *parts)
        found, below = store.rows.listed(wanted, 0, 3)
        while below:
            page, below = store.rows.listed(wanted, below, 3)
            found += page
        own = [run for run in every if run.agent.startswith(wanted.prefix) and wanted.agent in ("", run.agent)]
        own = [run for run in own if wanted.workflow in ("", run.workflow)]
        period = range(wanted.since_unix_ms, wanted.until_unix_ms or 2 * NOW)
        own = [run for run in own if (run.ended_unix_ms or run.created_unix_ms) in period]
        assert found[::-1] == [run for run in own if run.status in (wanted.statuses or RunStatus)]


def test_a_budget_is_removed_with_its_run_schedule_or_agent(store):
    budget = b'{"dollars":1}'
    numbers = [store.start(name, budget=budget).number for name in "ab"]
    numbers += [store.do(replace(schedule(name, LATER), budget=budget)).schedule.number for name in "ab"]
    assert all(map(store.rows.budget, numbers))
    store.all([end(store.claim()), runs.RemoveEndedRuns(LATER, LATER, LATER, keeps_needed=True)])
    store.all([schedules.DeleteSchedule(NOW, target("a"), "s"), DeleteAgent(NOW, target("b"))])
    assert not any(map(store.rows.budget, numbers))


@pytest.mark.parametrize("options", [{}, {"has_marks": True}, {"descendants": True}])
def test_a_cancel_passes_through_the_ended_children_of_an_older_release(store, options):
    last = store.start("0")
    for name in "123":
        parent = store.claim(last.agent)
        last = store.start(name, parent=parent.number)
        if parent.parent:
            store.do(end(parent))
    if not options:
        store.start("other", has_marks=True)
    store.do(runs.CancelRun(NOW, target("0"), "r", **options))
    assert store.now(last).status is RunStatus.CANCELLED
