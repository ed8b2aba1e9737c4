"""Branches that are merged again and again, in both directions, on real nodes under virtual time."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import pytest

from tallystick import JSON, Agent, Client, RetentionPolicy, ops
from tallystick.history import NOTHING, MergeConflict
from tallystick.testing import SimCluster


def simulated(scenario: Callable[[Client], Awaitable[None]], **settings: object) -> None:
    async def with_client(cluster: SimCluster) -> None:
        async with cluster.connect(actor="ann") as client:
            await scenario(client)

    with SimCluster(nodes=1, seed=3, **settings) as cluster:
        cluster.run(with_client)


async def begin(client: Client, state: JSON) -> tuple[Agent, Agent]:
    """Return the main branch of a new agent with this state, and a branch of it."""
    main = client.agent("site")
    await main.append(ops.replace(state))
    return main, await main.fork("draft")


async def state_of(agent: Agent) -> JSON:
    return (await agent.read()).state


async def merge(into: Agent, branch: str) -> None:
    """Merge without conflicts."""
    result = await into.history.merge(branch)
    assert not result.conflicts


def test_a_deleted_value_stays_deleted() -> None:
    async def scenario(client: Client) -> None:
        main, draft = await begin(client, {"home": "hello"})
        await draft.append(ops.set("/prices", "secret until May"))
        await merge(main, "draft")
        await main.append(ops.delete("/prices"))
        await draft.append(ops.set("/about", "who we are"))
        await merge(main, "draft")
        assert await state_of(main) == {"home": "hello", "about": "who we are"}
        await draft.append(ops.set("/prices", "public"))
        result = await main.history.merge("draft")
        assert result.conflicts == (MergeConflict("/prices", "secret until May", NOTHING, "public"),)

    simulated(scenario)


def test_a_branch_that_is_worked_on_and_merged_daily_has_no_conflicts() -> None:
    async def scenario(client: Client) -> None:
        main, draft = await begin(client, {"day": 0, "log": [], "usage": {"tokens": 0}, "tools": [{"calls": 0}]})
        for day in range(1, 6):
            await draft.append(ops.set("/day", day), ops.append("/log", f"draft {day}"))
            await draft.append(ops.increment("/usage/tokens", 10), ops.increment("/tools/0/calls"))
            await main.append(ops.increment("/usage/tokens"), ops.increment("/tools/0/calls"))
            await merge(main, "draft")
            if day % 2:
                await merge(draft, "main")
        expected = {"day": 5, "log": [f"draft {day}" for day in range(1, 6)], "tools": [{"calls": 10}]}
        assert await state_of(main) == {**expected, "usage": {"tokens": 55}}
        assert await state_of(draft) == await state_of(main)

    simulated(scenario)


def test_equal_changes_are_recorded_as_merged() -> None:
    async def scenario(client: Client) -> None:
        main, draft = await begin(client, {})
        await main.append(ops.set("/title", "New"))
        await draft.append(ops.set("/title", "New"))
        result = await main.history.merge("draft")
        assert result.appended is not None and not result.changes
        [event] = [mutation async for mutation in main.log(after_seq=result.appended.seq - 1)]
        assert (event.kind, event.payload) == ("branch.merged", {"branch": "draft", "seq": 2})
        again = await main.history.merge("draft")
        assert again.appended is None
        await main.append(ops.delete("/title"))
        await merge(main, "draft")
        assert await state_of(main) == {}
        await main.history.undo()
        assert await state_of(main) == {"title": "New"}
        await main.history.undo()  # the merge without changes is skipped
        assert await state_of(main) == {}

    simulated(scenario)


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("way", ["undo", "revert", "range", "rollback"])
def test_a_merge_that_was_taken_back_can_be_made_again(way: str) -> None:
    async def scenario(client: Client) -> None:
        main, draft = await begin(client, {"n": 0})
        await draft.append(ops.set("/old", 1))
        await merge(main, "draft")
        await client.team("site").checkpoint("before")
        await main.append(ops.delete("/old"))
        await draft.append(ops.set("/new", 1))
        result = await main.history.merge("draft")
        assert result.appended is not None
        match way:
            case "undo":
                await main.history.undo()
            case "revert":
                await main.append(ops.set("/later", 1))
                await main.history.revert(result.appended.seq)
            case "range":
                await main.history.revert(result.appended.seq - 1, last=result.appended.seq)
            case "rollback":
                await client.team("site").roll_back("before")
        left = (
            {"n": 0} | ({"later": 1} if way == "revert" else {}) | ({"old": 1} if way in {"range", "rollback"} else {})
        )
        assert await state_of(main) == left
        await merge(main, "draft")
        assert await state_of(main) == {**left, "new": 1}
        assert (await main.history.merge("draft")).appended is None
        if way == "undo":
            await main.history.undo()
            await main.history.redo()
            assert (await main.history.merge("draft")).appended is None
            assert await state_of(main) == {**left, "new": 1}

    simulated(scenario)


def test_an_undone_merge_takes_nothing_from_the_branch_itself() -> None:
    async def scenario(client: Client) -> None:
        main, draft = await begin(client, {"n": 0})
        await draft.append(ops.set("/work", "long"))
        await merge(main, "draft")
        await merge(draft, "main")
        other = await main.fork("other")
        await main.history.undo()
        assert await state_of(main) == {"n": 0}
        await merge(draft, "main")
        assert await state_of(draft) == {"n": 0, "work": "long"}
        await other.append(ops.set("/other", 1))
        await merge(main, "other")  # it only had what was undone since
        assert await state_of(main) == {"n": 0, "other": 1}
        await merge(main, "draft")
        assert await state_of(main) == {"n": 0, "other": 1, "work": "long"}

    simulated(scenario)


def test_what_was_deleted_before_a_merge_was_undone_stays_deleted() -> None:
    async def scenario(client: Client) -> None:
        main, draft = await begin(client, {"n": 0})
        await draft.append(ops.set("/x", 1), ops.set("/y", 1), ops.increment("/n", 5))
        merged = (await main.history.merge("draft")).appended
        assert merged is not None
        await main.append(ops.delete("/x"))
        await merge(draft, "main")
        await main.history.revert(merged.seq)
        assert await state_of(main) == {"n": 0}
        await merge(main, "draft")
        assert await state_of(main) == {"n": 5, "y": 1}

    simulated(scenario)


@pytest.mark.slow
def test_branches_that_were_merged_into_each_other_at_once() -> None:
    async def scenario(client: Client) -> None:
        main, draft = await begin(client, {"a": 0, "b": 0, "n": 0, "gone": 1})
        for round_ in range(1, 4):
            await main.append(ops.set("/a", round_), ops.increment("/n"))
            await draft.append(ops.set("/b", round_), ops.increment("/n", 10))
            if round_ == 2:
                await draft.append(ops.delete("/gone"))
            early = await main.fork(f"main-{round_}")
            late = await draft.fork(f"draft-{round_}")
            await merge(main, late.branch)
            await merge(draft, early.branch)
        gone = {} if round_ > 1 else {"gone": 1}
        assert await state_of(main) == await state_of(draft) == {"a": 3, "b": 3, "n": 33, **gone}
        await main.append(ops.set("/a", 4), ops.increment("/n"))
        await draft.append(ops.increment("/n"))
        await merge(draft, "main")
        assert await state_of(draft) == {"a": 4, "b": 3, "n": 35}
        await main.append(ops.set("/b", "main"))
        await draft.append(ops.set("/b", "draft"))
        assert [conflict.path for conflict in (await main.history.merge("draft")).conflicts] == ["/b"]

    simulated(scenario)


def test_a_conflict_between_the_common_points_stays_one() -> None:
    async def scenario(client: Client) -> None:
        main, draft = await begin(client, {"a": 0})
        await main.append(ops.set("/a", "main"))
        await draft.append(ops.set("/a", "draft"))
        early, late = await main.fork("early"), await draft.fork("late")
        await main.history.merge(late.branch, resolve="ours")
        await draft.history.merge(early.branch, resolve="ours")
        result = await main.history.merge("draft")
        assert result.conflicts == (MergeConflict("/a", NOTHING, "main", "draft"),)
        seen: list[MergeConflict] = []
        await main.history.merge("draft", resolve=lambda conflict: seen.append(conflict) or "both")
        assert tuple(seen) == result.conflicts
        await merge(draft, "main")
        assert await state_of(draft) == {"a": "both"}

    simulated(scenario)


@pytest.mark.slow
def test_a_preview_writes_nothing() -> None:
    async def scenario(client: Client) -> None:
        main, draft = await begin(client, {"n": 1})
        await draft.append(ops.set("/n", 2))
        before = await main.read()
        seen = await main.history.merge("draft", preview=True)
        assert seen.appended is None and [change.to_json() for change in seen.changes] == [
            {"op": "replace", "path": "/n", "before": 1, "value": 2}
        ]
        assert (await main.read()).seq == before.seq
        done = await main.history.merge("draft")
        assert done.changes == seen.changes
        await main.append(ops.set("/n", 3))
        await draft.append(ops.set("/n", 4))
        seen = await main.history.merge("draft", preview=True)
        assert [conflict.path for conflict in seen.conflicts] == ["/n"]
        seen = await main.history.merge("draft", preview=True, resolve="theirs")
        assert seen.appended is None and await state_of(main) == {"n": 3}

    simulated(scenario)


def test_retention_keeps_the_states_from_which_merges_begin() -> None:
    async def scenario(client: Client) -> None:
        main, draft = await begin(client, {"home": 1})
        for number in range(3):
            await draft.append(ops.set("/draft", number), ops.set("/secret", number))
            await merge(main, "draft")
            await main.append(ops.set("/main", number))
            await merge(draft, "main")
        await main.append(ops.delete("/secret"))
        for number in range(10):
            await main.append(ops.set("/later", number))
            await draft.append(ops.set("/newer", number))
        await client.retention.set(RetentionPolicy(max_mutations=2))
        assert not any([done.failure async for done in client.retention.run()])
        await merge(main, "draft")
        assert await state_of(main) == {"home": 1, "draft": 2, "main": 2, "later": 9, "newer": 9}
        await merge(draft, "main")
        assert await state_of(draft) == await state_of(main)

    simulated(scenario, retention_every_s=1e6)


@pytest.mark.slow
def test_a_branch_that_was_deleted_and_begun_again_is_another_one() -> None:
    async def scenario(client: Client) -> None:
        main, draft = await begin(client, {})
        await draft.append(ops.set("/x", 1))
        await merge(main, "draft")
        await draft.delete_branch()
        await main.append(ops.delete("/x"))
        draft = await main.fork("draft", at=1)
        await draft.append(ops.set("/x", 1))
        await merge(main, "draft")
        assert await state_of(main) == {"x": 1}

    simulated(scenario)


def test_retention_keeps_them_for_branches_that_began_earlier() -> None:
    async def scenario(client: Client) -> None:
        main, draft = await begin(client, {"home": 1})
        await draft.append(ops.set("/secret", 1))
        await merge(main, "draft")
        early = await main.fork("early")
        await early.append(ops.delete("/secret"))
        await draft.append(ops.set("/news", 1))
        await merge(main, "draft")
        for number in range(5):
            await draft.append(ops.set("/later", number))
        await client.retention.set(RetentionPolicy(max_mutations=1))
        assert not any([done.failure async for done in client.retention.run()])
        await merge(early, "draft")
        assert await state_of(early) == {"home": 1, "news": 1, "later": 4}

    simulated(scenario, retention_every_s=1e6)


def test_reverted_merges_are_made_again_together() -> None:
    async def scenario(client: Client) -> None:
        main, draft = await begin(client, {"n": 0})
        old = await main.append(ops.set("/old", 1))
        merged: list[int] = []
        for name in ("/x", "/y"):
            await draft.append(ops.set(name, 1))
            done = (await main.history.merge("draft")).appended
            assert done is not None
            merged.append(done.seq)
        await main.append(ops.delete("/x"))
        await main.history.revert(old.seq)
        await draft.append(ops.set("/z", 1))
        await merge(main, "draft")
        assert await state_of(main) == {"n": 0, "y": 1, "z": 1}
        await main.history.undo()
        for seq in reversed(merged):
            await main.history.revert(seq)
        assert await state_of(main) == {"n": 0}
        await merge(main, "draft")
        assert await state_of(main) == {"n": 0, "x": 1, "y": 1, "z": 1}

    simulated(scenario)


def test_an_older_merge_that_is_undone_alone_stays_undone() -> None:
    """Made again, it would repeat the changes of the newer one, which is kept."""

    async def scenario(client: Client) -> None:
        main, draft = await begin(client, {"n": 0})
        merged: list[int] = []
        for _ in range(2):
            await draft.append(ops.increment("/n"))
            done = (await main.history.merge("draft")).appended
            assert done is not None
            merged.append(done.seq)
        await main.history.revert(merged[0])
        await merge(main, "draft")
        assert await state_of(main) == {"n": 1}
        await draft.append(ops.increment("/n", 5))
        await merge(main, "draft")
        assert await state_of(main) == {"n": 6}

    simulated(scenario)


def test_a_number_that_was_set_on_a_branch_is_not_added_up() -> None:
    async def scenario(client: Client) -> None:
        main, draft = await begin(client, {"n": 0})
        await draft.append(ops.set("/n", 100))
        await main.append(ops.increment("/n"))
        await draft.history.merge("main", resolve="ours")
        await draft.append(ops.increment("/n"))
        await main.append(ops.increment("/n"))
        assert (await main.history.merge("draft")).conflicts == (MergeConflict("/n", 1, 2, 101),)

    simulated(scenario)


@pytest.mark.slow
def test_a_number_that_was_set_before_the_last_merge_is_added_up() -> None:
    async def scenario(client: Client) -> None:
        main, draft = await begin(client, {"n": 0})
        await main.append(ops.set("/n", 100))
        await draft.append(ops.set("/x", 1))
        await merge(main, "draft")
        await main.append(ops.increment("/n"))
        await draft.append(ops.increment("/n"))
        await merge(main, "draft")
        assert await state_of(main) == {"n": 102, "x": 1}

    simulated(scenario)


def test_a_branch_that_begins_inside_a_large_merge_has_half_of_it() -> None:
    async def scenario(client: Client) -> None:
        main, draft = await begin(client, {})
        await draft.save({str(number): number for number in range(150)})
        done = (await main.history.merge("draft")).appended
        assert done is not None and done.seq == done.first_seq + 1
        half = await main.fork("half", at=done.first_seq)
        await merge(half, "draft")
        assert await state_of(half) == await state_of(main) == await state_of(draft)

    simulated(scenario)


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("mover", ["main", "draft"])
def test_increments_go_to_items_that_moved_before_the_last_merge(mover: str) -> None:
    async def scenario(client: Client) -> None:
        main, draft = await begin(client, {"tools": [{"id": "a", "n": 0}, {"id": "b", "n": 0}]})
        new = ops.insert("/tools/0", {"id": "new", "n": 0})
        if mover == "main":
            await main.append(new)
            await draft.append(ops.set("/x", 1))
            await merge(main, "draft")
            await draft.append(ops.increment("/tools/1/n"))
            expected = {"new": 0, "a": 0, "b": 1}
        else:
            await draft.append(new)
            await main.append(ops.set("/x", 1))
            await merge(draft, "main")
            await draft.append(ops.increment("/tools/1/n"))
            expected = {"new": 0, "a": 1, "b": 0}
        await merge(main, "draft")
        state = await state_of(main)
        assert isinstance(state, dict) and {tool["id"]: tool["n"] for tool in state["tools"]} == expected

    simulated(scenario)


def test_increments_of_different_items_at_one_index_are_not_added_up() -> None:
    async def scenario(client: Client) -> None:
        main, draft = await begin(client, {"tools": [{"id": "a", "n": 0}, {"id": "b", "n": 0}]})
        await draft.append(ops.insert("/tools/0", {"id": "new", "n": 0}))
        await main.append(ops.set("/x", 1))
        await merge(draft, "main")
        await draft.append(ops.increment("/tools/1/n"))
        await main.append(ops.increment("/tools/1/n"))
        assert [conflict.path for conflict in (await main.history.merge("draft")).conflicts] == ["/tools"]

    simulated(scenario)
