"""What `test_docs.py` can't try of the how-to pages: commands that wait for a server, and timers of days."""

import asyncio
import json
import runpy
import shlex
import socket
import sys
from contextlib import asynccontextmanager
from datetime import UTC, datetime

import pytest

import tallystick
from tallystick.testing import SimCluster
from tests.cluster.harness.docs import ROOT, Reader, blocks, cli_command
from tests.support import http_api
from tests.wait import until


def program(page):
    """All Python of a page but its tests, as one program."""
    return "\n".join(
        block.text for block in blocks(page) if block.language == "python" and "def test_" not in block.text
    )


def commands(page):
    return [shlex.split(line) for block in blocks(page) if block.language == "sh" for line in block.text.splitlines()]


@asynccontextmanager
async def running(folder, *words, **options):
    process = await asyncio.create_subprocess_exec(sys.executable, "-m", *words, cwd=folder, **options)
    try:
        yield
    finally:
        process.kill()
        await process.wait()


@pytest.mark.slow
@pytest.mark.parametrize("is_example", [False, True])
async def test_a_stopped_turn_loses_no_refund(tmp_path, monkeypatch, is_example):
    source = (ROOT / "examples/chat/app.py").read_text() if is_example else program("docs/how-to/chat.md")
    paid = '    return f"Order {order} is refunded."'
    (tmp_path / "chat.py").write_text(source.replace(paid, f"    await bank(effect_key)\n{paid}"))
    (tmp_path / "page.html").touch()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TALLYSTICK_ENDPOINTS", "./chats")
    monkeypatch.setattr("tallystick.runs.step_function._names", {})  # Other tests have a step named refund too.
    keys = []

    async def bank(key):
        keys.append(key)
        if len(keys) == 1:
            await asyncio.Event().wait()

    async def answer(text, value):
        async def found():
            return [each async for each in client.questions() if text in each.value]

        await client.answer((await until(found, "the question is asked"))[0].id, value)

    chat = runpy.run_path("chat.py", {"bank": bank})
    client = chat["client"]
    async with chat["lifespan"](None):
        agent = client.agent("chat/ann/1")
        turn = await agent.start("turn", "refund 16 17")
        if is_example:
            await answer("Refund order 16", value=False)
            await answer("Refund order 17", value=True)
        await answer("order 17", value=True)
        await until(lambda: keys, "the bank is called")
        await turn.cancel()
        with pytest.raises(tallystick.RunCancelled):
            await turn.result(timeout_s=60)
        again = await client.agent("order/17").start("review_refund", 17)
        assert await again.result(timeout_s=60) == "Order 17 was refunded before."
        assert len(set(keys)) == 1
        if is_example:
            assert (await agent.get_state())["messages"][-1]["content"] == "The refund was declined.\n"


async def test_the_chat_streams_and_refunds_after_an_approval(tmp_path):
    page = "docs/how-to/chat.md"
    (tmp_path / "chat.py").write_text(program(page))
    (server, app, *_), (variable,), *requests = commands(page)

    async def curl(words):
        (path,) = (word.removeprefix("$API/") for word in words if word.startswith("$API/"))
        response = await (http.post(path, json=json.loads(words[-1])) if "--json" in words else http.get(path))
        return response.raise_for_status().text

    async def command(words):
        return await Reader("", tmp_path).command(sys.executable, "-m", "tallystick_node.cli", *words[1:])

    async def is_asked():
        return "refund-17" in await command(questions)

    hello, first_output, refund, questions, answer, second_output, state = requests
    with socket.create_server(("127.0.0.1", 0)) as listener:
        fd, port = listener.fileno(), listener.getsockname()[1]
        url = variable.removeprefix("API=").replace(":8000/", f":{port}/") + "/"
        async with running(tmp_path, server, app, "--fd", str(fd), pass_fds=[fd]), http_api.http_client(url) as http:
            await curl(hello)
            assert "help?" in await curl(first_output)
            await curl(refund)
            await until(is_asked, "the turn asks")
            await command(answer)
            assert "Order 17 is refunded." in await curl(second_output)
            messages = json.loads(await curl(state))["state"]["messages"]
    assert [each["role"] for each in messages] == ["user", "assistant", "user", "assistant", "tool", "assistant"]


async def test_a_refund_is_approved_on_the_command_line(tmp_path):
    page, store = "docs/how-to/approvals.md", tmp_path / "agents"
    (tmp_path / "refunds.py").write_text(program(page))
    reader = Reader(str(store), tmp_path)
    work, start, _, answer, _ = (["tallystick_node.cli", *words[1:]] for words in commands(page))

    async def questions():
        return [question.id async for question in client.questions()]

    async with tallystick.connect(store) as client, running(tmp_path, *work):
        assert await questions() == []
        await reader.command(sys.executable, "-m", *start)
        assert await until(questions, "the run asks") == ["pay-812"]
        await reader.command(sys.executable, "-m", *answer)
        assert await client.agent("orders/812").get_run("first").result(timeout_s=30) == "refunded"


async def test_the_refund_of_the_first_tutorial_waits_through_a_kill(tmp_path):
    page, reader = "docs/tutorials/first-agent.md", Reader("", tmp_path)
    for block in blocks(page):
        if block.file:
            await reader.run_block(page, block, {})
    work, start, _, answer = (
        ["tallystick_node.cli", *words[1:]] for words in commands(page) if words[0] == "tallystick"
    )

    async def questions():
        return [question.id async for question in client.questions()]

    async with tallystick.connect(tmp_path / "agents") as client:
        assert await questions() == []
        async with running(tmp_path, *work):
            await reader.command(sys.executable, "-m", *start)
            assert await until(questions, "the run asks", within_s=60) == ["refund-812"]
        async with running(tmp_path, *work):
            await reader.command(sys.executable, "-m", *answer)
            assert await client.agent("chat/ann").get_run("complaint").result(timeout_s=60) == "Order 812 is refunded."


def test_the_timers_fire_on_time(capsys, tmp_path):
    (tmp_path / "morning.py").write_text(program("docs/how-to/timers.md"))
    names = runpy.run_path(str(tmp_path / "morning.py"), run_name="morning")
    briefing, onboard, confirm = names["briefing"], names["onboard"], names["confirm"]

    async def scenario(cluster):
        async with cluster.connect() as client, client.worker(briefing, onboard, confirm):
            zone = "America/New_York"
            await client.agent("bob").schedule("morning", briefing, "bob", zone, cron="0 7 * * *", timezone=zone)
            await names["on_signup"](client, "ann")
            await names["on_payment"](client, "ann")
            onboarding = await client.agent("onboarding").start(onboard, "ann")
            await names["on_booking"](client, "bea", 7)
            assert await client.agent("users/bea").get_run("confirm-7").result() == "expired"
            assert "expired" in await names["on_reply"](client, "bea", 7)
            await onboarding.result()
            assert await client.agent("users/ann").get_run("trial-reminder").status() == "cancelled"
            return [run.started async for run in client.runs(agent="bob")]

    with SimCluster(nodes=1, seed=1) as cluster:
        started = cluster.run(scenario)
    assert [each.replace(second=0, microsecond=0) for each in started] == [
        datetime(2026, 1, day, 12, tzinfo=UTC) for day in (3, 2, 1)
    ]
    printed = capsys.readouterr().out
    assert (printed.count("Good morning, bob!"), printed.count("How is it going?")) == (3, 1)


async def test_a_new_prompt_fails_the_check_and_its_run_is_held(tmp_path):
    page, cli = "docs/how-to/deploy-new-code.md", "tallystick_node.cli"
    work, start, check, held, show, resolve, resolve_all = (words[1:] for words in commands(page))
    (tmp_path / "shop.py").write_text(source := blocks(page)[0].text)
    (job,) = (block.text for block in blocks(page) if block.language == "yaml")
    flags = {flag for each in cli_command("run", "check").params for flag in each.opts}
    assert {word for word in job.split() if word.startswith("--")} <= flags

    async def says(words):
        return await Reader("", tmp_path).command(sys.executable, "-m", cli, *words)

    async with tallystick.connect(tmp_path / "agents") as client:

        async def has_run(status):
            return [each async for each in client.runs(status=status)]

        assert not await has_run("waiting")
        async with running(tmp_path, cli, *work):
            await says(start)
            await until(lambda: has_run("waiting"), within_s=60, what="the run waits")
        await says(check)
        (tmp_path / "shop.py").write_text(source.replace("a note", "a kind note"))
        with pytest.raises(AssertionError, match=r"(?s)ended with 1:.*changed_arguments.*identified_by=\"order\""):
            await says(check)
        changed = (tmp_path / "shop.py").read_text()
        (tmp_path / "shop.py").write_text(changed.replace("model_call", 'model_call(identified_by="order")'))
        await says(check)
        (tmp_path / "shop.py").write_text(changed)
        async with running(tmp_path, cli, *work):
            await client.agent("orders/7").send("thanks")
            await until(lambda: has_run("held"), within_s=60, what="the run is held")
            assert "orders/7" in await says(held)
            assert "shop.think" in await says(show)
            assert resolve_all[3] in {flag for each in cli_command("run", "resolve").params for flag in each.opts}
            await says(resolve)
            assert await client.agent("orders/7").get_run("first").result(timeout_s=60) == "thanks"


@pytest.mark.slow
async def test_the_recipe_scores_a_new_prompt_on_past_runs(tmp_path):
    for block in blocks("docs/how-to/trials.md"):
        if block.file:
            (tmp_path / block.file).write_text(block.text)
    reader, cli = Reader("./agents", tmp_path), f"{shlex.quote(sys.executable)} -m tallystick_node.cli"
    assert (await reader.command(sys.executable, "complaint.py")).count("paying") == 1
    (tmp_path / "app.py").write_text((tmp_path / "app.py").read_text().replace("Be brief.", "Be very kind."))
    (words,) = commands("docs/how-to/trials.md")
    line = " ".join(words).replace("tallystick", cli).replace("| python", f"| {shlex.quote(sys.executable)}")
    printed = await reader.command("sh", "-c", line)
    assert "old_result 0 of 1\nresult 1 of 1" in printed
    assert "paying" not in printed
