"""Random commands of workflows keep the rules of the queue, and replicas agree also if one is restarted."""

from __future__ import annotations

import random
from contextlib import closing
from copy import replace

import pytest

from tallystick._model.digests import digest_of
from tallystick._model.names import QUESTIONS
from tallystick_node.core import limits
from tallystick_node.core.agent_deletions import DeleteAgents, NamedDeletion
from tallystick_node.core.erasures import EraseAgent
from tallystick_node.core.leases import AcquireLease, ExpireLease, ReleaseLease
from tallystick_node.core.types import Refusal
from tallystick_node.core.workflows import inbox, runs, schedules
from tallystick_node.core.workflows.records import OutputEvent, OutputKind, RunStatus, Text, Work
from tallystick_node.storage.state import workflow_rows
from tallystick_node.storage.state.verify import verify
from tests.unit.storage.state.helpers import append, rows_digest, set_op, target
from tests.unit.storage.state.test_workflows import NOW, Store, claim, emit, end, schedule, start, take

AGENTS = ("a/1", "a/2", "b/1", "b/2")
HUGE = limits.RUN_NUMBER_MAX


def all_runs(store):
    return store.rows._runs("")


def draw(rng, store, now):
    """Return a command, most often one that fits the state."""
    pick, agent, known = rng.choice, rng.choice(AGENTS), all_runs(store)
    of, run_id, flag = target(agent), str(rng.randrange(12)), rng.random() < 0.3
    numbers = [0, HUGE, *(run.number for run in known)]
    lease = store.database.reads.leases.lease(of)
    epoch, questions = lease.epoch if lease and lease.is_held else 0, f"{QUESTIONS}{digest_of(agent)}/"
    options = {
        "at_unix_ms": pick([0, 0, 0, now + 50, HUGE]),
        "timeout_ms": pick([0, 0, 30, HUGE]),
        "if_busy": pick([*runs.IfBusy, runs.IfBusy.QUEUE, runs.IfBusy.QUEUE]),
        "parent": pick(numbers),
    }
    commands = [
        *[start(agent, run_id, continues=flag, inherits_cancel=rng.random() < 0.5, **options)] * 4,
        *[replace(claim(pick(["", "a/"]), key=str(rng.randrange(99)), limit=pick([1, 3])), is_repeated=flag)] * 4,
        runs.CancelRun(now, of, run_id, flag),
        runs.PassOnChanges(now),
        runs.RetryRun(now, of, run_id, rng.randrange(2)),
        runs.RemoveEndedRuns(now, now - 100, now - 20),
        inbox.SendMessage(now, of, run_id, b"1"),
        replace(pick([schedule(agent, NOW), schedules.DeleteSchedule(now, of, "s")]), key=run_id),
        schedules.FireSchedule(now, of, "s", NOW, NOW),
        pick([AcquireLease(now, of, "someone", 1000), ReleaseLease(now, of, epoch), ExpireLease(now, of, epoch, 0)]),
        ReleaseLease(now, of, epoch),
    ]
    if flag:
        named = (NamedDeletion(agent, epoch=epoch, missing_ok=True),)
        deletion = DeleteAgents(now, "demo", named, (pick(["b/", questions]),))
        commands.append(pick([deletion, EraseAgent(now, of, questions, epoch=epoch)]))
    for run in [run for run in known if run.has_turn and run.agent == agent]:
        question, message = f"{run.token[:8]}1", store.rows.first_message(of)
        waits = (pick([0, 0, now + 40, HUGE]), flag, pick([(), (question,)]), pick([(), (pick(numbers),)]))
        event = OutputEvent(pick(list(OutputKind)), pick("st"), rng.randrange(2), b'{"n":1}')
        commands += [append([set_op("/n", "1")], agent=questions + question)] * 3
        commands += 3 * [
            runs.SuspendRun(now, of, run.number, run.epoch, *waits, knows_cancel=rng.random() < 0.5),
            replace(end(run, pick([RunStatus.DONE, RunStatus.FAILED, RunStatus.CANCELLED])), unseen=(run_id,)),
            take(of, epoch, message, run_id) if message else emit(run, event, batch=rng.randrange(4)),
        ]
    return replace(pick(commands), time_unix_ms=now)


def draw_ordinary(rng, store, now):
    """Return a command whose rows can usually stay in memory."""
    of = target(rng.choice(AGENTS))
    commands = [
        start(of.agent, str(rng.randrange(500)), at_unix_ms=rng.choice([0, 0, 0, now + 20])),
        replace(claim(rng.choice(["", "a/"]), key=str(now)), holder=rng.choice("vw"), begun_first=True),
    ]
    for run in store.rows.unended(of, 1):
        if run.status is RunStatus.RUNNING:
            commands += [end(run), end(run), ReleaseLease(now, of, run.epoch)]
    return replace(rng.choice(commands), time_unix_ms=now)


def answers(store, known, now):
    """Return what the look-ups of the API find."""
    rows = store.rows
    works = [Work("demo", ["w"], prefix, agent) for prefix, agent in (("", ""), ("a/", ""), ("", "b/1"))]
    return (
        [rows.holders("demo", 9), *(rows.ready(each, now, 2, now, begun_first=True) for each in works)],
        [(rows.first_due(each, now), rows.cancelled_of(each, "w"), rows.recovered_of(each, "v")) for each in works],
        [(rows.run(run.target, run.id), rows.run_with_token(run.token)) for run in known],
        [rows.text(run.number, which) for run in known for which in Text],
    )


def check_queues(store):
    tables, known = store.database._tables, all_runs(store)
    for agent in AGENTS:
        queue, lease = store.rows.unended(target(agent), 100), tables.leases.lease(target(agent))
        assert queue == store.rows._runs(f"{workflow_rows.IN_QUEUE} {workflow_rows.QUEUE_ORDER}", "demo", agent)
        is_held = lease is not None and lease.is_held
        assert not any(run.has_turn or run.ready_unix_ms or run.status is not RunStatus.QUEUED for run in queue[1:])
        for first in queue[:1]:
            assert first.ready_unix_ms == (0 if is_held else first.due_unix_ms)
            assert (first.status is RunStatus.RUNNING) == (is_held and lease.epoch == first.epoch)
            assert not first.has_turn or first.has_timer == (first.status is RunStatus.WAITING)
            assert first.due_unix_ms or first.status is not RunStatus.QUEUED
    pending = {str(number) for _, number in store.rows.pending_wakes(100)}
    for run in known:
        waits = store.rows.waits(run.number)
        assert not waits or run.status is RunStatus.WAITING
        assert {wait.name for wait in waits if runs._is_over(tables, run.namespace, wait)} <= pending, "a lost wake-up"
        assert not (run.status.has_ended and (run.has_turn or run.ready_unix_ms))


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 3))])
def test_random_commands_keep_the_rules_on_all_replicas(seed, tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "RUNS_CANCELLED_AT_ONCE", 1)
    monkeypatch.setattr(limits, "RUNS_WOKEN_AT_ONCE", 1)
    monkeypatch.setattr(limits, "QUEUED_RUNS", 4)
    rng, history = random.Random(seed), []
    with closing(Store(tmp_path / "first.db")) as store:
        sql, tables = store.database._sql, store.database._tables
        for step in range(600 if seed else 150):
            now = NOW + 3 * step + rng.randrange(10)  # The clocks of nodes differ a little.
            command = (draw_ordinary if step // 30 % 2 else draw)(rng, store, now)
            before = (sql._connection.total_changes, tables.position, store.rows.last_number)
            outcome, newest = store.do(command), all_runs(store)[-5:]
            history.append((command, outcome, (newest, now), answers(store, newest, now)))
            if isinstance(outcome, Refusal):  # Only the applied index is written.
                assert (sql._connection.total_changes - 1, tables.position, store.rows.last_number) == before
            check_queues(store)
        verify(sql)
    for name in ("_RUNS_KEPT", "_QUEUES_KEPT", "_SHORT_QUEUE"):
        monkeypatch.setattr(workflow_rows, name, 3)
    for first in range(0, len(history), 100):
        with closing(Store(tmp_path / "second.db", waiting_commands=20, checked_bytes=0)) as other:
            for command, outcome, question, answer in history[first : first + 100]:
                if rng.random() < 0.1:
                    with pytest.raises(ValueError, match="comes after"):
                        other.database.apply([(other.database.applied_index + 1, 1, [command], None)] * 2)
                assert other.do(command) == outcome
                assert answers(other, *question) == answer
    assert rows_digest(other.database.path) == rows_digest(store.database.path)
