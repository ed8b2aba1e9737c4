"""`find` finds planted bugs of small agents and shrinks their faults; `check_repeatable` finds where runs part."""

import asyncio
import contextlib
import itertools
import logging
import random
import subprocess
import sys
import time
import uuid
from functools import partial

import pytest
from hypothesis import Phase, given, settings

from tallystick import Conflict, Unavailable, Undecided, ops
from tallystick.testing import (
    FailureFound,
    Fault,
    NotRepeatable,
    SimCluster,
    check_repeatable,
    fault_lists,
    faults,
    find,
    repeatable,
    replay,
)

STEPS = ["flight", "hotel", "car"]
ONE_NODE = partial(SimCluster, nodes=1)


async def book(cluster, *, has_key):
    async with cluster.connect(timeout_s=0.5) as client, faults(cluster, seconds=0.6, every_s=0.3):
        for step in STEPS:
            await cluster.sleep(0.2)
            while True:
                with contextlib.suppress(Undecided, Unavailable):
                    await client.agent("trip").append(
                        ops.append("/booked", step), idempotency_key=step if has_key else None
                    )
                    break
    async with cluster.connect() as client:
        assert (await client.agent("trip").read()).state["booked"] == STEPS


async def books_twice(cluster):
    await book(cluster, has_key=False)


async def books_once(cluster):
    await book(cluster, has_key=True)


async def sign(cluster, name, after_s, *, is_conditional):
    """Read a list, and write it back with one more name. Without faults the signers don't overlap."""
    await cluster.sleep(after_s)
    async with cluster.connect() as client:
        while True:
            with contextlib.suppress(Conflict, Undecided, Unavailable):
                seen = await client.agent("list").rehydrate()
                names = sorted({*seen.state.get("names", []), name})
                await client.agent("list").append(
                    ops.set("/names", names), expected_seq=seen.seq if is_conditional else None
                )
                return


async def signers(cluster, *, is_conditional):
    async with faults(cluster, seconds=0.6, every_s=0.3):
        await asyncio.gather(
            *(sign(cluster, name, 0.3 * n, is_conditional=is_conditional) for n, name in enumerate("xyz"))
        )
    async with cluster.connect() as client:
        assert (await client.agent("list").read()).state["names"] == ["x", "y", "z"]


async def loses_an_update(cluster):
    await signers(cluster, is_conditional=False)


async def loses_no_update(cluster):
    await signers(cluster, is_conditional=True)


def found_in(scenario, seeds, **options):
    with pytest.raises(FailureFound) as caught:
        find(scenario, seeds, **options)
    return caught.value


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.parametrize(("wrong", "right"), [(books_twice, books_once), (loses_an_update, loses_no_update)])
def test_a_planted_bug_is_found_and_shrunk_to_a_test_that_the_correct_agent_passes(wrong, right):
    found = found_in(wrong, 30)
    assert type(found.__cause__) is AssertionError
    assert found.faults
    for fewer in itertools.combinations(found.faults, len(found.faults) - 1):
        replay(wrong, fewer, seed=found.seed)
    code = str(found).partition("As a regression test:")[2]
    with pytest.raises(AssertionError) as again:
        exec(code, {wrong.__name__: wrong})  # noqa: S102
    assert str(again.value) == str(found.__cause__)
    exec(code, {wrong.__name__: right})  # noqa: S102
    find(right, 2)


async def has_two_bugs(cluster):
    plan = [Fault("drop", "a", "clients", at_s=0.01 * n) for n in range(8)]
    async with faults(cluster, plan) as block:
        await cluster.sleep(0.1)
    assert plan[2] in block.begun, "another bug"
    assert plan[5] not in block.begun, "the first bug"


@pytest.mark.long
def test_shrinking_keeps_the_kind_of_failure():
    found = found_in(has_two_bugs, 1, cluster=ONE_NODE)
    assert [fault.at_s for fault in found.faults] == [0.02, 0.05]
    assert "2 of its 8 faults" in str(found) and "the first bug" in str(found)
    assert "seed=0, cluster=cluster)" in str(found)


@pytest.mark.slow
def test_a_fault_that_only_delays_the_agent_is_replaced_by_the_one_that_hurts():
    async def scenario(cluster):
        plan = [Fault("pause", "a", at_s=0.05, for_s=1), Fault("jump_clock", "a", 60, at_s=0.5)]
        async with cluster.connect() as client, faults(cluster, plan):
            await cluster.sleep(0.1)
            await client.agent("x").append(ops.set("/n", 1))
            assert cluster.nodes["a"].machine.wall_offset_s == 0

    assert found_in(scenario, 1, cluster=ONE_NODE).faults == [Fault("jump_clock", "a", 60, at_s=0.05)]


@pytest.mark.slow
def test_shrinking_has_a_limit_and_only_the_last_run_logs():
    logs = []

    async def scenario(cluster):
        logs.append(logging.getLogger().isEnabledFor(logging.CRITICAL))
        await has_two_bugs(cluster)

    assert len(found_in(scenario, 1, cluster=ONE_NODE, shrink_runs=2).faults) == 8
    assert logs == [False] * 4 + [True]


@pytest.mark.slow
def test_shrinking_has_a_time_limit_and_prints_its_progress(monkeypatch, capsys):
    monkeypatch.setattr("tallystick.testing.fault_search.PROGRESS_S", 0)
    assert len(found_in(has_two_bugs, 1, cluster=ONE_NODE, shrink_runs=2).faults) == 8
    assert "shrinking seed 0: it fails with 8 faults, after 2 of 2 runs" in capsys.readouterr().err
    assert len(found_in(has_two_bugs, 1, cluster=ONE_NODE, shrink_s=0).faults) == 8
    assert not capsys.readouterr().err


async def fails_by_pytest(cluster):
    async with faults(cluster):
        await cluster.sleep(1)
        pytest.fail("always")


async def fails_before_the_block(cluster):
    raise KeyError("always")


async def never_ends(cluster):
    async with faults(cluster):
        await cluster.sleep(1000)


@pytest.mark.long(keep=1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("scenario", "name"),
    [(fails_by_pytest, "Failed"), (fails_before_the_block, "KeyError"), (never_ends, "TimeoutError")],
)
def test_a_failure_that_needs_no_fault_is_called_so(scenario, name):
    found = found_in(scenario, [4], cluster=ONE_NODE, within_s=5)
    assert f"seed 4 fails with no fault at all: {name}" in str(found)
    assert found.faults == []


def test_a_failure_that_does_not_repeat_is_not_shrunk():
    runs = itertools.count()

    async def scenario(cluster):
        async with faults(cluster):
            assert next(runs) > 0

    assert "check_repeatable(scenario, 0)" in str(found_in(scenario, 1, cluster=ONE_NODE))


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize(
    ("blocks", "seeds", "text"),
    [(0, 1, "0 blocks"), (2, 1, "2 blocks"), (1, 2, "no fault began"), (1, 0, "no fault began")],
)
def test_a_search_that_tests_nothing_does_not_pass(blocks, seeds, text):
    async def scenario(cluster):
        for _ in range(blocks):
            async with faults(cluster):
                pass

    with pytest.raises(ValueError, match=text):
        find(scenario, seeds, cluster=ONE_NODE)
    if blocks != 1:
        with pytest.raises(ValueError, match=text):
            replay(scenario, [], cluster=ONE_NODE)


def test_a_skip_ends_the_search():
    async def scenario(cluster):
        pytest.skip("not here")

    with pytest.raises(pytest.skip.Exception):
        find(scenario, cluster=ONE_NODE)


@pytest.mark.slow
def test_hypothesis_finds_a_planted_bug():
    @settings(deadline=None, derandomize=True, database=None, phases=[Phase.generate], report_multiple_bugs=False)
    @given(fault_lists(["a"], kinds=["cut"], seconds=0.6, max_draws=2))
    def check(plan):
        replay(books_twice, plan, cluster=ONE_NODE)

    with pytest.raises(AssertionError, match="flight"):
        check()


def test_hypothesis_is_imported_only_when_it_is_used():
    code = "import sys; sys.modules['hypothesis'] = None; from tallystick.testing import fault_lists; fault_lists()"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert done.stderr.endswith("fault_lists needs Hypothesis: pip install hypothesis\n")


@pytest.mark.slow
def test_a_run_with_faults_repeats_itself():
    with SimCluster(seed=3) as cluster:
        cluster.run(books_once)
        expected = cluster.trace_hash
    assert check_repeatable(books_once, 3) == expected


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("value", [random.random, time.time, lambda: uuid.uuid4().hex, itertools.count().__next__])
def test_runs_part_at_the_message_that_differs(value):
    steps = []

    async def scenario(cluster):
        async with cluster.connect() as client:
            await client.agent("x").append(ops.set("/n", 1))
            steps.append(cluster.trace.count)
            await client.agent("x").append(ops.set("/n", value()))
            steps.append(cluster.trace.count)

    with pytest.raises(NotRepeatable, match=r"(?s)first: .* clients>a.*random.*time\.time.*uuid.*set") as caught:
        check_repeatable(scenario, cluster=ONE_NODE)
    assert steps[0] < caught.value.step < steps[1]


def test_runs_part_at_their_end_if_only_one_fails():
    runs = itertools.count()

    async def scenario(cluster):
        assert next(runs) > 0

    with pytest.raises(NotRepeatable, match=r"scenario raises AssertionError at .*\n.*scenario returns"):
        check_repeatable(scenario, cluster=ONE_NODE)


@pytest.mark.slow
def test_an_error_that_repeats_passes_through_and_steps_have_a_limit(monkeypatch):
    with pytest.raises(KeyError):
        check_repeatable(fails_before_the_block, cluster=ONE_NODE)
    monkeypatch.setattr(repeatable, "STEPS_MAX", 1)
    with pytest.raises(ValueError, match="more than 1 steps"):
        check_repeatable(books_once, cluster=ONE_NODE)
