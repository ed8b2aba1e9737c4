"""What code learns of its run, and what the log says of a step that fails."""

import json
from datetime import UTC, datetime

import pytest

import tallystick
from tallystick.secrets import Env
from tests.simulated.workflows.harness import happened, has_happened, killed_afterwards, simulated


@tallystick.step(attempts=2)
async def second_attempt():
    run = tallystick.current_run()
    happened.append((run.attempt, run.effect_key))
    if run.attempt == 1:
        raise ConnectionError
    return run.effect_key


@tallystick.step
async def has_one_key(*, effect_key):
    return effect_key == tallystick.current_run().effect_key


async def two_keys(agent):
    run = tallystick.current_run()
    assert (run.agent, run.effect_key, run.attempt, run.scheduled) == (agent, None, 1, None)
    assert await has_one_key()
    return [await second_attempt(), await second_attempt()]


@pytest.mark.slow
@pytest.mark.parametrize("function", [two_keys, tallystick.workflow(two_keys)])
@simulated()
async def test_each_call_has_one_key_for_all_its_attempts(cluster, client, function):
    keys = [key for name in "aab" for key in await client.agent(name).run(function)]
    await client.agent("a").delete()
    keys += await client.agent("a").run(function)
    assert len(set(keys)) == 8
    assert happened == [(attempt, key) for key in keys for attempt in (1, 2)]
    assert tallystick.current_run() is None


@tallystick.step(attempts=1)
async def fail_with_key():
    raise ValueError(tallystick.current_run().effect_key)


async def failing_key(agent):
    await fail_with_key()


@pytest.mark.slow
@simulated(nodes=3)
async def test_a_continued_run_has_the_same_key_under_any_lease(cluster, client):
    with pytest.raises(ValueError, match=r"\w{32}") as first:
        await client.agent("a").run(failing_key)
    agent = client.agent("a")
    async with agent.lease():
        with pytest.raises(ValueError, match=str(first.value)):
            await agent.run(failing_key)


@tallystick.workflow
async def say_when_due(agent):
    run = tallystick.current_run()
    assert await run.client.agent("a").get_run(run.id).status() == "running"
    happened.append((run.workflow, run.scheduled))
    await agent.sleep(10)


@pytest.mark.slow
@simulated()
async def test_a_late_run_knows_its_scheduled_time_also_in_a_replay(cluster, client):
    await client.agent("a").schedule("daily", say_when_due, cron="0 7 * * *")
    await cluster.sleep(9 * 3600)
    async with killed_afterwards(cluster, say_when_due):
        await has_happened(("say_when_due", datetime(2026, 1, 1, 7, tzinfo=UTC)), times=2)


@tallystick.step(attempts=2)
async def fail_in_a_library():
    json.loads("{")


@tallystick.step(attempts=2)
async def fail_with_secrets():
    raise ValueError(f"no\nentry for an-example-of-a-key or {'AKIA' + 'Q7' * 8} " + "x" * 5000)


@tallystick.workflow
async def logs_failure(agent, has_secrets):
    await (fail_with_secrets if has_secrets else fail_in_a_library)()


@simulated()
async def test_the_log_has_the_message_and_the_line_of_the_program(cluster, client, caplog):
    with pytest.raises(json.JSONDecodeError):
        await client.agent("a").run(logs_failure, has_secrets=False)
    line = fail_in_a_library.__wrapped__.__code__.co_firstlineno + 2
    assert caplog.text.count(f"JSONDecodeError at {__file__}:{line}: Expecting property name") == 2


@simulated()
async def test_a_logged_message_is_one_short_line_without_secrets(cluster, client, caplog, monkeypatch):
    monkeypatch.setenv("CRM_KEY", "an-example-of-a-key")
    async with cluster.connect(secrets=[Env("CRM_*")]) as guarded:
        await guarded.secrets.resolve({"$secret": "env:CRM_KEY"})
        with pytest.raises(ValueError, match="entry"):
            await guarded.agent("a").run(logs_failure, has_secrets=True)
    assert caplog.text.count("no\\nentry for") == 2
    assert [part for part in ("an-example", "Q7Q7", "x" * 200) if part in caplog.text] == []
