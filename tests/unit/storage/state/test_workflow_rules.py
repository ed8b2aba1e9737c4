"""Which run a command of workflows means, and from when the time limit of a run counts."""

from __future__ import annotations

from contextlib import closing
from copy import replace

import pytest

from tallystick import Reason
from tallystick_node.core import leases
from tallystick_node.core.workflows import runs
from tallystick_node.core.workflows.records import Cancel, OutputEvent, OutputKind, RunStatus
from tests.unit.storage.state.test_workflows import LATER, NOW, Store, claim, emit, end, start

COMMANDS_OF_A_WORKER = {
    "end": lambda run: end(run, RunStatus.FAILED),
    "suspend": lambda run: runs.SuspendRun(NOW, run.target, run.number, run.epoch),
    "emit": lambda run: emit(run, OutputEvent(OutputKind.VALUE, "s", 1, b"1")),
}


@pytest.fixture
def store(tmp_path):
    with closing(Store(tmp_path / "state.db")) as store:
        yield store


def of_another_agent(store):
    """The leases of two agents have the same epoch."""
    store.all([start("a"), start("b")])
    own, other = store.claim("a"), store.claim("b")
    assert own.epoch == other.epoch
    return other._replace(agent=own.agent)


def not_running(store):
    """A run that has never been claimed has no epoch, and an agent without a lease takes writes without one."""
    return store.start()


@pytest.mark.parametrize("command", COMMANDS_OF_A_WORKER)
@pytest.mark.parametrize("named_run", [of_another_agent, not_running])
def test_a_worker_changes_only_a_run_that_is_running_on_its_agent(store, named_run, command):
    run = named_run(store)
    before = store.now(run)
    outcome = store.do(COMMANDS_OF_A_WORKER[command](run))
    assert store.now(run) == before
    assert outcome.reason is Reason.STALE_OWNER


@pytest.mark.parametrize("command", COMMANDS_OF_A_WORKER)
def test_a_run_refuses_an_earlier_epoch_by_itself(store, monkeypatch, command):
    """The check of the lease comes first, and would hide this one."""
    store.start()
    lost = store.claim()
    store.do(leases.ExpireLease(NOW, lost.target, lost.epoch, 0))
    run = store.claim()
    monkeypatch.setattr(leases, "check_epoch", lambda *_: None)
    outcome = store.do(COMMANDS_OF_A_WORKER[command](lost))
    assert store.now(run) == run
    assert outcome.reason is Reason.STALE_OWNER


@pytest.mark.parametrize("other", [{"agent": "b"}, {"epoch": 9}, {"status": RunStatus.FAILED}], ids="".join)
def test_only_the_same_end_of_a_run_counts_as_repeated(store, other):
    store.start()
    (run,) = store.do(end(store.claim())).runs
    assert store.do(end(run)).replayed
    named = run._replace(**other)
    assert store.do(end(named, named.status)).reason is Reason.STALE_OWNER


def test_an_id_is_refused_for_another_workflow_with_the_same_arguments(store):
    store.start()
    assert store.do(start()).replayed
    assert store.do(replace(start(), workflow="other")).reason is Reason.KEY_REUSED


def test_a_start_does_not_continue_a_run_of_another_workflow_with_the_same_arguments(store):
    store.start()
    (run,) = store.do(replace(start(run_id="new", continues=True), workflow="other")).runs
    assert (run.id, run.workflow) == ("new", "other")


def test_a_retry_has_its_whole_time_limit_again(store):
    store.start(timeout_ms=1000)
    failed = store.claim()
    assert failed.deadline_unix_ms == NOW + 1000
    store.all([end(failed, RunStatus.FAILED), runs.RetryRun(LATER, failed.target, failed.id, 0)])
    run = store.claim(now=LATER)
    assert (run.deadline_unix_ms, run.cancel) == (LATER + 1000, Cancel.NONE)


@pytest.mark.parametrize(("max_delay_ms", "counted_from_ms"), [(5000, 2000), (500, 500), (0, 0)])
@pytest.mark.parametrize("cause", ["started", "got its turn"])
def test_a_delayed_claim_does_not_shorten_the_time_limit_of_a_run(store, cause, max_delay_ms, counted_from_ms):
    if cause == "started":
        store.do(replace(start(timeout_ms=1000), time_unix_ms=NOW + 2000))
    else:
        store.all([start(run_id="first"), start(timeout_ms=1000)])
        store.do(replace(end(store.claim()), time_unix_ms=NOW + 2000))
    (run,) = store.do(replace(claim(), max_delay_ms=max_delay_ms)).runs
    assert run.deadline_unix_ms == NOW + counted_from_ms + 1000
