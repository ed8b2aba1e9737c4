"""`agent.save` under virtual time appends only the difference, even with concurrent writers."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from pathlib import Path
from typing import cast

import pytest

from tallystick import JSON, Agent, Client, Conflict, Invalid, NotFound, Reason, StaleOwner, ops
from tallystick.agents.seen_states import KEPT_STATES
from tallystick.testing import SimCluster
from tallystick_node.cli.agent.edit import _edit
from tallystick_node.cli.connection import Connection
from tallystick_node.cli.errors import CliError
from tests.simulated.agents.test_repeated_calls import lost_answer
from tests.simulated.harness.cli import Simulated

simulated: list[SimCluster] = []


def run(scenario: Callable[[Client, Agent], Awaitable[None]]) -> None:
    """Runs it with an agent of a fresh cluster."""

    async def with_agent(cluster: SimCluster) -> None:
        simulated[:] = [cluster]
        async with cluster.connect(actor="me") as client:
            await scenario(client, client.agent("a"))

    with SimCluster(nodes=1, seed=7) as cluster:
        cluster.run(with_agent)


async def appended(agent: Agent) -> list[list[tuple[str, str, JSON]]]:
    """The operations of all mutations."""
    return [[(made.kind.value, made.path, made.value) for made in entry.operations] async for entry in agent.log()]


def test_a_growing_state_costs_its_growth() -> None:
    async def scenario(client: Client, agent: Agent) -> None:
        messages: list[JSON] = []
        state: dict[str, JSON] = {"messages": messages}
        assert await agent.save({}) is None
        await agent.save(state)
        for turn in range(3):
            messages.append({"turn": turn})
            saved = await agent.save(state, cause="turn")
            assert saved is not None
            assert saved.seq == turn + 2
        assert await agent.save(state) is None
        assert (await agent.read()).state == state
        assert await appended(agent) == [
            [("set", "/messages", [])],
            [("insert", "/messages/0", {"turn": 0})],
            [("insert", "/messages/1", {"turn": 1})],
            [("insert", "/messages/2", {"turn": 2})],
        ]

    run(scenario)


def test_what_the_caller_changes_afterwards_changes_nothing_that_was_saved() -> None:
    async def scenario(client: Client, agent: Agent) -> None:
        inner: list[JSON] = [1]
        await agent.save({"inner": inner})
        inner.append(2)
        await agent.save({"inner": inner})
        assert (await agent.read()).state == {"inner": [1, 2]}

    run(scenario)


def test_only_the_first_save_reads_the_state() -> None:
    async def scenario(client: Client, agent: Agent) -> None:
        await agent.save({"n": 1})
        reads = count_reads(agent)
        await agent.save({"n": 2})
        assert reads == []
        await agent.record("note")  # the log moves, the state does not
        await agent.save({"n": 3})
        assert reads == []
        await client.agent("a").append(ops.set("/m", 1))
        await agent.save({"n": 4})
        assert reads == [5]
        assert (await agent.read()).state == {"n": 4, "m": 1}

    run(scenario)


def count_reads(agent: Agent) -> list[int]:
    """Seqs of the states that this object reads from now on."""
    reads: list[int] = []
    read = agent._saver._agent.rehydrate

    async def counted(**options: object) -> object:
        snapshot = await read(**options)  # type: ignore[arg-type]
        reads.append(snapshot.seq)
        return snapshot

    agent._saver._agent.rehydrate = counted  # type: ignore[method-assign, assignment]
    return reads


def test_nothing_to_do_is_known_and_not_believed() -> None:
    async def scenario(client: Client, agent: Agent) -> None:
        await agent.save({"n": 1})
        await client.agent("a").append(ops.set("/n", 2))
        assert await agent.save({"n": 1}, merge=False) is not None
        assert (await agent.read()).state == {"n": 1}
        await client.agent("a").record("note")
        assert await agent.save({"n": 1}) is None

    run(scenario)


def test_who_names_a_seq_is_refused_where_the_log_ends_elsewhere() -> None:
    async def scenario(client: Client, agent: Agent) -> None:
        await agent.save({"n": 1}, expected_seq=0)
        with pytest.raises(Conflict) as caught:
            await agent.save({"n": 2}, expected_seq=0)
        assert (caught.value.reason, caught.value.metadata["head_seq"]) == (Reason.SEQ_CONFLICT, "1")
        await agent.save({"n": 2}, expected_seq=1)
        await client.agent("a").append(ops.set("/n", 3))
        with pytest.raises(Conflict):
            await agent.save({"n": 4}, expected_seq=2)  # what was known is out of date
        with pytest.raises(Conflict):
            await agent.save({"n": 2}, expected_seq=2)
        await agent.save({"n": 4}, expected_seq=3)
        assert (await agent.read()).state == {"n": 4}

    run(scenario)


def test_a_state_that_changed_all_over_is_replaced() -> None:
    async def scenario(client: Client, agent: Agent) -> None:
        await agent.save({str(key): 0 for key in range(250)})
        await agent.save({str(key): 1 for key in range(250)})
        await agent.save([1, 2])
        assert [[kind for kind, _, _ in each] for each in await appended(agent)] == [["replace"]] * 3
        assert (await agent.read()).state == [1, 2]

    run(scenario)


def test_a_large_state_is_saved_whole_the_first_time() -> None:
    async def scenario(client: Client, agent: Agent) -> None:
        state: JSON = {"messages": [{"text": "x" * 10_000, "turn": turn} for turn in range(150)]}
        saved = await agent.save(state)
        assert saved is not None
        assert (saved.first_seq, saved.seq) == (1, 2)  # one append, of two mutations
        assert (await agent.read()).state == state

    run(scenario)


def test_after_a_refusal_and_after_a_deletion_it_is_begun_anew() -> None:
    async def scenario(client: Client, agent: Agent) -> None:
        await agent.save({"n": 1})
        with pytest.raises(Invalid):
            await agent.save({"n": "x" * 3_000_000})
        await agent.save({"n": 2})
        await client.agent("a").delete()
        await agent.save({"n": 3}, merge=False)
        assert (await agent.read()).state == {"n": 3}
        await agent.delete()
        await agent.save({"n": 4})
        assert ((await agent.read()).state, (await agent.read()).seq) == ({"n": 4}, 1)

    run(scenario)


def test_a_branch_is_saved_from_where_it_began() -> None:
    async def scenario(client: Client, agent: Agent) -> None:
        await agent.save({"n": 1, "big": "x" * 100})
        branch = await agent.fork("b")
        await branch.save(await branch.get_state() | {"n": 2})
        assert (await appended(branch))[-1] == [("set", "/n", 2)]
        assert (await agent.read()).state == {"n": 1, "big": "x" * 100}

    run(scenario)


BEFORE = {"n": 100, "m": 1, "list": [1, 2, 3]}


@pytest.mark.parametrize(
    ("mine", "theirs", "after"),
    [
        ({"n": 70}, {"m": 2}, {"n": 70, "m": 2}),
        ({}, {"m": 2}, {"m": 2}),
        ({"list": [0, 1, 2, 3]}, {"list": [1, 2, 3, 4]}, {"list": [0, 1, 2, 3, 4]}),
        ({"new": {"a": 1}}, {"new": {"b": 1}}, {"new": {"a": 1, "b": 1}}),
        ({"n": 70, "m": 2}, {"n": 80}, "/n"),
        ({"n": 70}, {"n": 70}, "/n"),
        ({"list": [1, 2, 3, 4]}, {"list": [1, 2, 3, 5]}, "/list"),
        ({"list": [2, 3]}, {"list": [2, 3]}, "/list"),
    ],
)
@pytest.mark.parametrize("how", ["save", "edit"])
def test_a_save_keeps_the_changes_of_others_or_is_refused(how: str, mine: dict, theirs: dict, after: object) -> None:
    async def scenario(client: Client, agent: Agent) -> None:
        await agent.save(BEFORE)
        state = await agent.get_state()
        state.update(mine)
        await client.agent("a").update(theirs)
        await agent.drift({})  # The library's own reads don't count.
        if isinstance(after, dict):
            await getattr(agent, how)(state)
            assert await agent.save(state) is None
            assert await agent.get_state() == BEFORE | after
            return
        for _ in range(2):
            with pytest.raises(Conflict) as caught:
                await getattr(agent, how)(BEFORE | mine)
            assert (caught.value.reason, caught.value.metadata["path"]) == (Reason.MERGE_CONFLICT, after)
        assert await agent.get_state() == BEFORE | theirs
        await agent.save(BEFORE | mine)
        assert await agent.get_state() == BEFORE | mine

    run(scenario)


@pytest.mark.parametrize("in_sibling", [False, True])
@pytest.mark.parametrize(
    ("source", "reads", "mine", "theirs", "after"),
    [
        ("first", 1, {"m": 2}, {"n": 5, "new": 1}, {"m": 2, "n": 5, "new": 1}),
        ("first", KEPT_STATES - 1, {"m": 2}, {"n": 5}, {"m": 2, "n": 5}),
        ("first", 1, {"n": 99}, {"n": 99}, None),
        ("copy of first", 1, {"m": 2}, {"n": 5}, None),
        ("copy of first", 1, {"m": 2}, {"new": 1}, None),
        ("copy of first", 1, {"n": 99}, {"n": 5}, None),
        ("copy of last", 1, {"m": 2}, {"n": 5}, {"m": 2, "n": 5}),
        ("copy of last", 1, {"list": [1, 2, 3, 4, 5]}, {"list": [1, 2, 3, 4]}, {"list": [1, 2, 3, 4, 5]}),
    ],
)
def test_a_read_in_between_lets_no_save_undo_a_write(
    source: str, reads: int, mine: dict, theirs: dict, after: dict | None, in_sibling: bool
) -> None:
    async def scenario(client: Client, agent: Agent) -> None:
        await client.agent("a").save(BEFORE)
        first = last = await agent.get_state()
        await client.agent("a").update(theirs)
        for _ in range(reads):
            last = await (asyncio.create_task(agent.get_state()) if in_sibling else agent.get_state())
        state = {"first": first, "copy of first": {**first}, "copy of last": {**last}}[source]
        state.update(mine)
        with pytest.raises(Conflict) if after is None else nullcontext():
            await (asyncio.create_task(agent.save(state)) if in_sibling else agent.save(state))
        assert await agent.get_state() == BEFORE | (after or theirs)

    run(scenario)


def test_only_one_of_two_writers_takes_the_same_key() -> None:
    async def scenario(client: Client, agent: Agent) -> None:
        await agent.save({"job": 1})
        state = await agent.get_state()
        await client.agent("a").append(ops.delete("/job"))
        del state["job"]
        with pytest.raises(Conflict):
            await agent.save(state)

    run(scenario)


def test_an_object_that_is_no_longer_recognized_is_refused_until_the_next_read() -> None:
    async def scenario(client: Client, agent: Agent) -> None:
        await agent.update({"n": 0})
        states = []
        for _ in range(3 * KEPT_STATES):
            states.append(await agent.get_state())
            await agent.append(ops.increment("/n"))
        await agent.get_state()
        for _ in range(2):
            with pytest.raises(Conflict):
                await agent.save(states[KEPT_STATES])
        await agent.save(await agent.get_state() | {"n": 0})
        assert await agent.get_state() == {"n": 0}

    run(scenario)


@pytest.mark.parametrize("reads", ["never", "before the append", "after the append"])
@pytest.mark.parametrize("is_constant", [False, True])
def test_a_repeated_reset_is_never_skipped(reads: str, is_constant: bool) -> None:
    async def scenario(client: Client, agent: Agent) -> None:
        await agent.save(empty := {"messages": []})
        if reads == "before the append":
            await agent.get_state()
        await agent.append(ops.append("/messages", "private"))
        if reads == "after the append":
            await agent.get_state()
        with pytest.raises(Conflict) as caught:
            await agent.save(empty if is_constant else {"messages": []})
        assert (caught.value.reason, caught.value.metadata["path"]) == (Reason.MERGE_CONFLICT, "/messages")

    run(scenario)


def test_an_object_that_has_not_read_replaces_nothing() -> None:
    async def scenario(client: Client, agent: Agent) -> None:
        await agent.save({"a": 1})
        await client.agent("a").save({"a": 1, "b": 1})
        for state in ({"a": 2, "b": 1}, {"a": 1}):
            with pytest.raises(Conflict):
                await client.agent("a").save(state)
        await client.agent("a").save({"c": 1}, merge=False)
        assert await agent.get_state() == {"c": 1}

    run(scenario)


def test_tasks_that_share_an_object_save_their_own_changes() -> None:
    async def scenario(client: Client, agent: Agent) -> None:
        all_have_read, shared = asyncio.Barrier(3), {}

        async def add_to_own(key: str) -> None:
            state = await agent.get_state()
            await all_have_read.wait()
            await agent.save({**state, key: 1})

        async def add_to_shared(key: str) -> None:
            for count in (1, 2):
                shared[key] = count
                await agent.save(shared)

        await asyncio.gather(*map(add_to_own, "abc"))
        shared = await agent.get_state()
        await asyncio.gather(*map(add_to_shared, "de"))
        assert await agent.get_state() == {"a": 1, "b": 1, "c": 1, "d": 2, "e": 2}
        state = await (other := client.agent("a")).get_state()
        await asyncio.gather(*(other.save({**state, key: 3}) for key in "af"))
        assert await agent.get_state() == {"a": 3, "b": 1, "c": 1, "d": 2, "e": 2, "f": 3}

    run(scenario)


def test_a_save_whose_answer_was_lost_can_be_repeated() -> None:
    async def scenario(client: Client, agent: Agent) -> None:
        await agent.save({"n": 1})
        await lost_answer(client, "Append", agent.save({"n": 2}))
        assert await agent.save({"n": 2}) is None

    run(scenario)


def test_members_are_updated_and_a_missing_agent_has_an_empty_state() -> None:
    async def scenario(client: Client, agent: Agent) -> None:
        assert await agent.get_state() == {}
        many: dict[str, JSON] = {f"a/{number}": number for number in range(250)}
        await agent.update(many, cause="all at once")
        assert await agent.get_state() == many
        assert len({entry.cause async for entry in agent.log()}) == 1
        with pytest.raises(Invalid):
            await agent.update({})

    run(scenario)


def test_a_person_edits_while_an_agent_works_under_its_lease() -> None:
    async def scenario(client: Client, agent: Agent) -> None:
        person = client.agent("a")
        await agent.update({"limit": 1, "count": 0})
        state = await person.get_state()
        assert isinstance(state, dict)
        state["limit"] = 100
        async with agent.lease():
            await agent.update({"count": 5})
            with pytest.raises(StaleOwner):
                await person.save(state)
            assert await person.edit(state, cause="by ann", force=True) is not None
            await agent.append(ops.increment("/count"))  # its lease goes on
        assert await agent.get_state() == {"limit": 100, "count": 6}
        state["limit"] = 7
        await person.edit(state)  # without a lease too
        assert await agent.get_state() == {"limit": 7, "count": 6}
        assert await person.edit(state) is None

    run(scenario)


def test_the_command_line_edits_a_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async def scenario(client: Client, agent: Agent) -> None:
        await agent.update({"limit": 1, "name": "a"})
        connection = cast("Connection", Simulated(simulated[0]))
        file = tmp_path / "state.json"
        file.write_text('{"limit": 2, "name": "a"}')
        await _edit(connection, "a", "main", file, "edit")
        assert json.loads(capsys.readouterr().out) == {"seq": 2}
        editor = tmp_path / "editor"
        editor.write_text('#!/bin/sh\nsed -i \'s/"a"/"b"/\' "$1"\n')
        editor.chmod(0o700)
        monkeypatch.setenv("EDITOR", str(editor))
        monkeypatch.delenv("VISUAL", raising=False)
        async with agent.lease():
            await _edit(connection, "a", "main", None, "edit", force=True)
        assert await agent.get_state() == {"limit": 2, "name": "b"}
        file.write_text("{limit: 3}")
        with pytest.raises(CliError, match="not JSON"):
            await _edit(connection, "a", "main", file, "edit")
        with pytest.raises(NotFound):
            await _edit(connection, "nobody", "main", file, "edit")

    run(scenario)
