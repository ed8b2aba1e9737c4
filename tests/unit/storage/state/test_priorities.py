"""Priorities and tags on a database: the order of claims, the cost of finding runs, and the removal of their rows."""

from __future__ import annotations

import random
from contextlib import closing
from copy import replace

import pytest

from tallystick_node.core import limits
from tallystick_node.core.erasures import EraseAgent
from tallystick_node.core.logs import DeleteAgent
from tallystick_node.core.workflows import runs, schedules
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.state import run_listings
from tallystick_node.storage.state.run_listings import RunFilter
from tallystick_node.storage.state.run_tags import TAG_TABLE_NAMES
from tallystick_node.storage.state.verify import verify
from tests.unit.storage.state.helpers import target
from tests.unit.storage.state.test_committing import committed_index
from tests.unit.storage.state.test_workflows import LATER, NOW, Store, claim, end, instructions_of, schedule, start


@pytest.fixture(params=[0, 100], ids=["committed", "buffered"])
def store(tmp_path, request):
    with closing(Store(tmp_path / "state.db", waiting_commands=request.param)) as store:
        yield store
        verify(store.database._sql)


def urgent(agent, priority, run_id="r", **options):
    return start(agent, run_id, priority=priority, has_priority=True, **options)


def claimed(store, limit=1, **options):
    store.claims += 1
    return store.do(replace(claim(key=str(store.claims), limit=limit, **options), begun_first=True)).runs


def order(store, **options):
    return [run.agent for each in iter(lambda: claimed(store, **options), ()) for run in each]


def test_the_highest_priority_is_claimed_first_but_an_agent_keeps_its_order(store):
    store.all([start("a"), urgent("a", 9, "behind"), urgent("b", 1), urgent("c", 5), urgent("d", 5), start("e")])
    store.do(urgent("later", 9, at_unix_ms=LATER))
    assert order(store) == ["c", "d", "b", "a", "e"]
    store.do(end(store.rows.run(target("a"), "r")))
    store.do(start("f"))
    assert order(store, now=LATER) == ["a", "later", "f"]


def test_a_worker_gets_only_the_urgent_runs_of_its_agents_and_workflows(store):
    store.all([start("x/1"), urgent("y/1", 9), replace(urgent("x/2", 9), workflow="other"), urgent("x/3", 1)])
    assert order(store, prefix="x/") == ["x/3", "x/1"]
    store.all([start("x/4"), urgent("x/5", 9)])  # The search has left a bookmark in this queue.
    assert order(store, prefix="x/") == ["x/5", "x/4"]


def test_an_urgent_new_run_passes_one_that_has_begun_which_passes_its_equals(store):
    store.all([start("low"), urgent("begun", 1)])
    begun = claimed(store, limit=2)
    store.do(urgent("new", 1))
    store.all([runs.SuspendRun(NOW + 1, run.target, run.number, run.epoch, wake_unix_ms=NOW + 5) for run in begun])
    assert order(store, now=LATER) == ["begun", "new", "low"]


@pytest.mark.parametrize("limit", [1, 5])
def test_a_stream_of_urgent_runs_leaves_every_tenth_place_to_the_oldest(store, limit):
    store.all([start("old/1"), urgent("old/2", 1), start("old/3")])
    taken = []
    for at in range(3 * (limits.OVERTAKES + 1) // limit):
        store.all([urgent(f"new/{at}/{each}", 9) for each in range(limit)])
        taken.append([run.agent for run in claimed(store, limit) if run.agent.startswith("old/")])
    between = [[]] * ((limits.OVERTAKES + 1) // limit - 1)
    assert taken == [*between, ["old/1"], *between, ["old/2"], *between, ["old/3"]]


def test_runs_with_tags_and_a_priority_stay_buffered(tmp_path):
    with closing(Store(tmp_path / "state.db", waiting_commands=100)) as store:
        store.do(runs.CancelRun(NOW, (first := store.start("first", has_marks=True)).target, first.id))
        before = committed_index(store.database)
        for name in "ab":
            store.do(urgent(name, 3, tags=("plan=pro",)))
            store.do(end(claimed(store)[0]))
        assert committed_index(store.database) == before
    with closing(Store(tmp_path / "state.db")) as store:
        found, _ = store.rows.listed(RunFilter("demo", tags=["plan=pro"]), 0, 9)
        assert [(run.agent, run.tags, run.priority) for run in found] == [(name, ("plan=pro",), 3) for name in "ba"]


@pytest.mark.slow
@pytest.mark.parametrize("reaches", [(1, 2), (3, 1000), (1000,)])
def test_a_listing_has_exactly_the_runs_with_all_its_tags(store, monkeypatch, reaches):
    monkeypatch.setattr(run_listings, "_LISTING_REACHES", reaches)
    dice = random.Random(1)

    def some_tags():
        choices = {"a": "1112", "é'": "123"}
        return tuple(f"{name}={dice.choice(values)}" for name, values in choices.items() if dice.random() < 0.7)

    started = [store.start(f"{dice.choice('xy')}/{at % 3}", str(at), tags=some_tags()) for at in range(40)]
    store.do(replace(start(tags=("a=1",)), target=target()._replace(namespace="other")))
    store.do(replace(schedule("x/1", LATER), tags=("a=1",)))
    store.all([runs.CancelRun(NOW, run.target, run.id) for run in started[::3]])
    for _ in range(60):
        prefix, agent = dice.choice([("", ""), ("x/", ""), ("", "y/1")])
        wanted = RunFilter("demo", prefix, agent, dice.choice(["", "w"]), dice.choice([(), (1,)]), tags=some_tags())
        found, below = store.rows.listed(wanted, 0, 4)
        while below:
            page, below = store.rows.listed(wanted, below, 4)
            found = [*found, *page]
        assert found == [
            run
            for run in map(store.now, reversed(started))
            if run.agent.startswith(prefix + agent)
            and {*wanted.tags} <= {*run.tags}
            and (not wanted.statuses or run.status in wanted.statuses)
        ]


@pytest.mark.slow
def test_neither_a_rare_tag_nor_an_urgent_run_costs_more_among_many(store, monkeypatch):
    monkeypatch.setattr(run_listings, "_LISTING_REACHES", (10, 20))

    def instructions(count):
        rare = f"rare={count}"
        store.all([start(f"{count}/rare/{at}", tags=("plan=free", rare)) for at in range(5)])
        store.all([urgent(f"{count}/{at}", at % 2, tags=("plan=free",)) for at in range(count)])
        store.do(urgent(f"{count}/urgent", 2))
        store.database._sql.prepare()

        def find():
            assert len(store.rows.listed(RunFilter("demo", tags=["plan=free", rare]), 0, 100)[0]) == 5
            assert claimed(store)[0].agent == f"{count}/urgent"

        return instructions_of(store, find)

    few = instructions(30)
    assert instructions(500) < few + 200


@pytest.mark.parametrize(
    "removal",
    [
        [DeleteAgent(NOW, target())],
        [EraseAgent(NOW, target(), "q/")],
        [
            runs.CancelRun(NOW, target(), "r"),
            runs.RemoveEndedRuns(LATER, LATER, LATER),
            schedules.DeleteSchedule(NOW, target(), "s"),
        ],
        [runs.CancelRun(NOW, target(), "r"), runs.RemoveEndedRuns(LATER, LATER, LATER), schedule("a", LATER)],
    ],
    ids=["deleted", "erased", "expired", "replaced"],
)
def test_tags_and_priorities_go_with_their_runs_and_schedules(store, removal):
    store.all([urgent("a", 1, tags=("a=b",)), replace(schedule("a", LATER), tags=("a=b",), priority=1)])
    store.all(removal)
    assert [table for table in TAG_TABLE_NAMES if store.database._sql.row(f"SELECT 1 FROM {table}")] == []  # noqa: S608


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize(
    "damage",
    [
        "DELETE FROM urgent_runs",
        "UPDATE tags SET tag = 'a=c'",
        "UPDATE priorities SET priority = 2",
        "UPDATE urgent_runs SET agent = 'b'",
    ],
)
def test_verify_finds_damaged_and_missing_rows(tmp_path, damage):
    with closing(Store(tmp_path / "state.db")) as store:
        store.do(urgent("a", 1, tags=("a=b",)))
        store.database._sql.execute(damage)
        with pytest.raises(DatabaseDamagedError):
            verify(store.database._sql)
