"""The chat backend and the research team run as their pages say, while workers and the leader are killed."""

from __future__ import annotations

import socket
from contextlib import aclosing

import pytest

from examples import model
from tests.cluster.harness.cluster import Cluster
from tests.support import http_api
from tests.support.example_workers import ModelServer, Programs, process_of
from tests.wait import until


@pytest.fixture
def server():
    with ModelServer() as running:
        yield running


def start_backend(programs):
    """Returns a server process of the chat, and a client for it. Requests wait in the socket until it has started."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        fd, port = listener.fileno(), listener.getsockname()[1]
        process = programs.start("uvicorn", "examples.chat.app:app", "--fd", str(fd), pass_fds=[fd])
    return process, http_api.http_client(f"http://127.0.0.1:{port}/store/v1/agents/chat%2Fann%2F1/")


async def say(http, turn, text, **options):
    return await http.post("runs", json={"workflow": "turn", "args": [text], "id": turn, **options})


async def read(http, turn, earlier=(), most=None):
    """Returns the events of a turn. Like a browser that reconnects, it asks for those after the ones that it has."""
    async with http_api.events(http, f"runs/{turn}/output", str(earlier[-1]["seq"]) if earlier else None) as stream:
        return [*earlier, *await stream.take(most)]


def shown(events):
    """Returns the text that a page shows after these events, and the status of the turn."""
    steps = {}
    for event in events[:-1]:
        steps[event["step"]] = "" if event["event"] == "reset" else steps.get(event["step"], "") + event["value"]
    return "".join(steps.values()), events[-1]["value"]


async def questions(http, count):
    async def listed():
        found = (await http.get(http.base_url.join("../../questions?agent=chat/ann/1"))).json()["items"]
        return len(found) == count and {question["value"]: question for question in found}

    return await until(listed, f"the chat has {count} questions")


@pytest.mark.long
async def test_a_chat_continues_on_the_other_server_after_its_own_and_the_leader_are_killed(server, tmp_path):
    async with Cluster(tmp_path, contexts=False) as cluster, cluster.connect() as client:
        with Programs(tmp_path, ",".join(cluster.endpoints), cluster.namespace, server) as programs:
            backends = dict(start_backend(programs) for _ in range(2))
            one, two = backends.values()
            async with one, two:
                server.held.add("is on its way")
                await say(one, "1", "Where are 17 and 18?")
                await say(two, "1", "Where are 17 and 18?")  # A repeated request starts nothing.
                await say(two, "2", "Please refund 17 and 18.")
                events = await read(one, "1", most=2)

                victim = process_of((await client.agent("chat/ann/1").get_run("1").info()).worker, backends)
                victim.kill()
                cluster.kill(await cluster.wait_for_leader())
                server.release()
                (http,) = [each for process, each in backends.items() if process is not victim]

                events = await read(http, "1", events)
                assert shown(events) == ("Order 17 is on its way. Order 18 is on its way.", "done")
                assert "reset" in [event["event"] for event in events]
                assert server.count("Where are") == 1

                asked = await questions(http, 2)
                for order, yes in (("17", True), ("18", False)):
                    question = asked[f"Refund order {order}?"]
                    path = f"questions/{question['id']}/answer"
                    (await http.post(path, json={"value": yes, "tag": question["tag"]})).raise_for_status()
                async with aclosing(client.questions(agent="order/17", follow=True)) as reviews:
                    review = await anext(reviews)
                own_approval = http.base_url.join(f"../order%2F17/questions/{review.id}/answer")
                assert (await http.post(own_approval, json={"value": True})).status_code == 403
                await client.answer(review.id, value=True)
                assert shown(await read(http, "2")) == ("Order 17 is refunded. The refund was declined.", "done")

                await say(http, "3", "Refund 19.")
                await questions(http, 1)
                (await http.post("runs/3/cancel")).raise_for_status()
                assert shown(await read(http, "3")) == ("", "cancelled")

                server.held.add("story")
                await say(http, "4", "Tell a long story.")
                events = await read(http, "4", most=2)
                await say(http, "5", "Thanks.", if_busy="interrupt")
                assert shown(await read(http, "4", events)) == ("Here is ", "cancelled")
                assert shown(await read(http, "5")) == ("Here is my answer to: Thanks.", "done")

                assert (await say(http, "5", "Another text.")).status_code == 422
                assert (await http.post("log", json={"kind": "forged"})).status_code == 403
                assert (await http.get("runs/4")).json()["status"] == "cancelled"
                chat = (await http.get("state")).json()["state"]
                assert [question async for question in client.questions()] == []
    with_tools = ["user", "assistant", "tool", "tool", "assistant"]
    assert [message["role"] for message in chat["messages"]] == [*with_tools * 2, "user", *["user", "assistant"] * 2]
    assert chat["messages"][-3]["content"] == "Here is "
    assert programs.output.count("refunding order") == programs.output.count("refunding order 17") == 1
    assert [tool["function"]["parameters"]["required"] for tool in server.requests[0]["tools"]] == [["order"]] * 2


@pytest.mark.long
async def test_a_research_team_finishes_after_a_worker_and_the_leader_are_killed(server, tmp_path):
    server.faults |= {"fact 2?": 503, "fact 3?": 200}
    server.held.add("fact 20?")
    async with Cluster(tmp_path) as cluster, cluster.connect() as client:
        with Programs(tmp_path, ",".join(cluster.endpoints), cluster.namespace, server) as programs:
            workers = [programs.work("examples.research.team", "--concurrency", "4", "--ttl", "3") for _ in range(3)]
            main = programs.start("examples.research.team", "bees", "the life of bees")

            await until(lambda: server.count("fact 20?"), "the last question is being answered", within_s=90)
            async with client.context("bees") as plan:
                claims = await plan.board("tasks").claims()
            finished = [int(task) for task, claim in claims.items() if claim.is_finished]
            (last,) = [run async for run in client.runs(agent=claims["20"].run.agent)]
            process_of(last.worker, workers).kill()
            cluster.kill(await cluster.wait_for_leader())
            calls = {number: server.count(f"fact {number}?") for number in finished}
            server.release()
            await until(lambda: main.poll() is not None, "the report is written", within_s=90)

            assert main.returncode == 0
            assert "Write a report on the life of bees from these 20 findings." in programs.output
            for child in [run async for run in client.runs(prefix="bees/")]:
                await client.agent(child.agent).get_run(child.id).result(timeout_s=90)
            runs = {run.agent: run async for run in client.runs()}
            async with client.context("bees") as plan:
                written = plan.to_json()
    asked = [f"What is fact {number}?" for number in range(1, 21)]
    assert list(written["tasks"].values()) == [{"question": question, "status": "done"} for question in asked]
    assert sorted(written["findings"]) == sorted(f"Here is my answer to: {question}" for question in asked)
    assert [run.status for run in runs.values()] == ["done"] * 7
    assert runs[last.agent].recoveries >= 1
    assert server.count("List 20") == 1
    assert server.count("fact 2?") >= 2 and server.count("fact 3?") >= 2
    assert calls and calls == {number: server.count(f"fact {number}?") for number in finished}


async def test_the_model_is_a_fake_one_unless_an_address_is_set(monkeypatch):
    monkeypatch.delenv("MODEL_URL", raising=False)

    assert await model.ask("Hello") == "Here is my answer to: Hello"
