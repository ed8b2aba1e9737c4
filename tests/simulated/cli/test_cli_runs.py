"""What people see of runs: their steps in order, and the error that ended one."""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress

import pytest

import tallystick
from tallystick import Activity, ops
from tallystick._model.step_names import ERROR_CHARS
from tallystick_node.cli.agent import listing
from tallystick_node.cli.agent import steps as step_commands
from tallystick_node.cli.agent.listing import list_by_activity
from tallystick_node.console.overview import read_agents
from tests.simulated.harness.cli import Simulated
from tests.simulated.harness.reads import restart, run


@pytest.fixture(autouse=True)
def _wide(monkeypatch):
    monkeypatch.setenv("COLUMNS", "200")


@tallystick.step(name="shown-draft", attempts=1)
async def draft(number):
    if number < 0:
        raise ConnectionError("down")
    return f"text-{number}"


@tallystick.step(name="shown-mail", once_per="to")
async def mail(to, *, effect_key):
    return "sent"


async def work(_agent, numbers, error=None):
    await mail(numbers[0])
    for number in numbers:
        await draft(number)
    if error:
        raise KeyError(error)


async def stopped(client):
    return {each.name: (each.stop_reason, each.error) for each in (await client.overview(state="stopped")).agents}


def test_steps_are_listed_by_run_in_the_order_in_which_they_ran(capsys):
    async def shown(cluster, limit):
        await step_commands._show(Simulated(cluster, as_json=False), "a", "main", None, limit)
        lines = [line.split() for line in capsys.readouterr().out.splitlines() if not line.startswith("step ")]
        return [f"{words[0]} {words[-1]}" for words in lines if words[0] == "(error)" or words[0][0] != "("]

    async def scenario(cluster, client):
        agent = client.agent("a")
        await agent.step("by-hand", lambda: 1)
        with suppress(KeyError):
            await agent.run(work, [3, 1, 2], "choices")
        await agent.run(work, [4])
        await agent.run(work, [4])
        assert await shown(cluster, 100) == [
            *("outside runs", "by-hand 1"),
            *("run 1", 'shown-mail:3 "sent"', *(f'shown-draft "text-{n}"' for n in (3, 1, 2)), "(error) 'choices'"),
            *("run 1", 'shown-mail:4 "sent"', 'shown-draft "text-4"', "end null"),
            *("run 2", 'shown-draft "text-4"', "end null"),
        ]
        assert await shown(cluster, 1) == ["run 2", "end null"]

    run(scenario)


def test_what_a_run_notes_is_shown_without_its_digests(capsys):
    async def scenario(cluster, client):
        with suppress(ConnectionError):
            await client.agent("a").run(work, [-1])
        await step_commands._show(Simulated(cluster, as_json=False), "a", "main", None, 100)
        rows = [line.split() for line in capsys.readouterr().out.splitlines()[3:]]
        assert [words[:2] for words in rows] == [
            ["shown-draft", "failed"],
            ["(failure)", "noted"],
            ["(forgotten)", "noted"],
            ["(error)", "raised"],
        ]
        assert rows[1][-1] == "shown-draft"

    run(scenario)


def test_the_error_that_ended_a_run_is_shown_until_the_agent_goes_on(capsys):
    async def without_steps(_agent):
        raise ExceptionGroup("several", [ValueError("x" * 5000)])

    async def scenario(cluster, client):
        with pytest.raises(KeyError):
            await client.agent("own").run(work, [1], "choices")
        with pytest.raises(ConnectionError):
            await client.agent("step").run(work, [-1])
        with pytest.raises(ExceptionGroup):
            await client.agent("early").run(without_steps)
        await client.agent("own").append(ops.set("/edited", 1))
        expected = {
            "early": ("run_unfinished", f"ValueError: {'x' * 5000}"[:ERROR_CHARS]),
            "own": ("run_unfinished", "KeyError: 'choices'"),
            "step": ("step_failed", "ConnectionError: down"),
        }
        assert await stopped(client) == expected
        await restart(cluster)
        assert await stopped(client) == expected

        await listing._list(Simulated(cluster, as_json=False), "", 10, "")
        await list_by_activity(Simulated(cluster, as_json=False), Activity.STOPPED, "", "", 10)
        assert capsys.readouterr().out.count("KeyError: 'choices'") == 2
        await listing._list(Simulated(cluster), "", 1, "early")
        assert json.loads(capsys.readouterr().out)["error"] == "KeyError: 'choices'"
        (row,) = (await read_agents(client, None, "own", "")).rows
        assert row["detail"] == "its run did not finish: KeyError: 'choices'"

        await client.agent("own").run(work, [1])
        assert "own" not in await stopped(client)

    run(scenario)


def test_an_error_is_stored_without_secrets_and_not_again_if_nothing_happened():
    token = "AKIA" + "X" * 16

    async def fails(_agent):
        raise PermissionError(f"{token} was refused")

    async def scenario(cluster, _client):
        async with cluster.connect(redact=True) as client:
            agent, seqs = client.agent("a"), []
            for is_edited in (False, False, True):
                if is_edited:
                    await agent.step("between", lambda: None)
                with pytest.raises(PermissionError):
                    await agent.run(fails)
                seqs.append((await agent.read()).seq)
                _, error = (await stopped(client))["a"]
                assert error.endswith("was refused") and token not in error
            assert seqs[0] == seqs[1] < seqs[2]

    run(scenario)


def test_the_caller_gets_the_error_if_it_cannot_be_stored():
    async def scenario(cluster, client):
        async def fails(_agent):
            cluster.kill("a")
            raise KeyError

        with pytest.raises(KeyError):
            await asyncio.wait_for(client.agent("a").run(fails), 15)

    run(scenario)
