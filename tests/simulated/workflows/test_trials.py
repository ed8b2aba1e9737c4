"""Trials: `RunHandle.fork`, `RunHandle.export` and `testing.replay_run`. None of them has a real effect."""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from dataclasses import dataclass

import pytest

import tallystick
from tallystick import AlreadyExists, Invalid, Reason, TrialStopped, ops
from tallystick._client_state.calls import calls_of
from tallystick._warnings import WarningCode
from tallystick.secrets import Env
from tallystick.testing import replay_run
from tallystick.v1 import workflow_pb2
from tallystick.workflows.trials import case as cases
from tallystick_node.cli.errors import CliError
from tests.simulated.harness.schemas import BY_NUMBER, begin
from tests.simulated.workflows.harness import codes_of, has_status, raises_reason, simulated
from tests.support.complaint import check_complaint, evaluated

pytestmark = pytest.mark.slow
made: list[str] = []
code: dict[str, object] = {}


@pytest.fixture(autouse=True)
def _first_release():
    made.clear()
    code.clear()
    code.update(prompt="curt", amount=10)


@tallystick.model_call
async def think(prompt, facts, tools=()):
    made.append("think")
    tallystick.usage(tokens=7)
    tallystick.emit(prompt)
    return f"{prompt}: {facts}"


@tallystick.step
async def lookup(order):
    made.append("lookup")
    return code.get("found", "late")


@tallystick.step(identified_by="order")
async def refund(order, amount, *, effect_key, state):
    made.append("refund")
    code.setdefault("keys", []).append(effect_key)
    state["paid"] = amount
    return "paid"


@tallystick.workflow
async def ticket(agent, order):
    first = await think(code["prompt"], "new")
    facts = await lookup(order)
    await agent.sleep(86400)
    await refund(order, code["amount"])
    await agent.update({"answer": await think(code["prompt"], facts)})
    return [agent.name, first, await agent.get_state()]


async def finished(client, workflow, *args):
    await client.agent("a").update({"plan": "gold"})
    run = await client.agent("a").start(workflow, *args, id="r")
    with suppress(Exception):
        await run.result()
    await client.agent("a").update({"plan": "later"})
    made.clear()
    return run


def answered(first, answer):
    return ["a", first, {"plan": "gold", "paid": 10, "answer": answer}]


@simulated()
async def test_a_fork_asks_the_model_again_from_the_chosen_call(cluster, client):
    async with client.worker(ticket):
        run = await finished(client, ticket, 7)
        calls, before = await run.calls(), await client.agent("a").read()
        code["prompt"] = "kind"
        trial = await run.fork(at=calls[4], agent="trial/1")
        assert await trial.result() == answered("curt: new", "kind: late")
        assert made == ["think"]
        assert (await client.agent("a").read()).seq == before.seq
        assert await client.agent("trial/1").get_state() == answered("", "kind: late")[2]
        info, own = await trial.info(), await trial.calls()
        assert (info.origin, info.origin_call, info.usage) == (("a", "r"), calls[4].id, {"tokens": 7})
        assert [each.name for each in own] == [each.name for each in calls]
        assert own[4].request["prompt"] == "kind"
        assert [each.value async for each in trial.output() if each.kind == "value"] == ["kind"]
        assert [each.workflows for each in await client.workers()] == [("ticket",)]
        for name in ("trial/1", "a"):
            with pytest.raises(AlreadyExists):
                await run.fork(agent=name)


@simulated()
async def test_a_correction_replaces_a_result_and_live_steps_run(cluster, client):
    async with client.worker(ticket):
        run = await finished(client, ticket, 7)
        assert await (await run.fork(at=1, agent="t1", result="lost")).result() == answered("curt: new", "curt: lost")
        code["found"] = "here"
        live = await run.fork(agent="t2", live=[lookup, "refund"])
        assert await live.result() == answered("curt: new", "curt: here")
        assert made == ["think", "think", "lookup", "refund", "think"]
        assert len(set(code["keys"])) == 2


@simulated()
async def test_a_new_call_ends_a_fork_and_no_retry_makes_it(cluster, client):
    async with client.worker(ticket):
        run = await finished(client, ticket, 7)
        code["amount"] = 99
        trial = await run.fork(agent="t")
        for _ in range(2):
            with pytest.raises(TrialStopped) as stopped:
                await trial.result()
            assert (stopped.value.call, stopped.value.arguments) == ("test_trials.refund", {"order": 7, "amount": 99})
            with pytest.raises(tallystick.Conflict):
                await trial.resolve("repeat")
            code["amount"] = 99 if made == ["think"] else 10
            await trial.retry()
        assert await trial.result() == answered("curt: new", "curt: late")
        assert set(made) == {"think"}


@simulated()
async def test_a_worker_that_knows_no_trials_cannot_claim_one(cluster, client):
    async with client.worker(ticket):
        run = await finished(client, ticket, 7)
    trial, store = await run.fork(agent="t"), calls_of(client).workflows
    work = workflow_pb2.Work(namespace=client.namespace, workflows=["ticket"], holder="old")
    request = workflow_pb2.ClaimRunsRequest(work=work, max_recoveries=[3], claim="c", ttl_ms=10_000, limit=5)
    assert not (await store.write(lambda stub: stub.ClaimRuns, request)).runs
    assert (await trial.status(), await trial.calls()) == ("queued", [])


@simulated()
async def test_an_export_is_a_test_and_so_is_that_of_a_fork(cluster, client, tmp_path):
    async with client.worker(ticket):
        run = await finished(client, ticket, 7)
        await run.export(tmp_path / "old.json")
        for source in (run, tmp_path / "old.json"):
            trial = await replay_run(ticket, source)
            assert (trial.result, trial.difference, made) == (trial.original_result, "", [])
        code["prompt"] = "kind"
        assert (await replay_run(ticket, tmp_path / "old.json")).error.arguments["prompt"] == "kind"
        trial = await replay_run(ticket, tmp_path / "old.json", live=[think])
        assert (trial.result, trial.usage) == (answered("kind: new", "kind: late"), {"tokens": 14})
        await (fork := await run.fork(agent="t")).result()
        await fork.export(tmp_path / "new.json")
    made.clear()
    assert (await replay_run(ticket, tmp_path / "new.json")).result == answered("kind: new", "kind: late")
    assert made == []


@tallystick.workflow
async def child(agent):
    made.append("child")
    return "from child"


@tallystick.step(name="trial-mail", once_per="to")
async def mail(to, text, *, effect_key):
    made.append("mail")
    return "sent"


@tallystick.step
async def fail():
    made.append("fail")
    raise KeyError("gone")


async def plain_child(agent):
    return await lookup(1)


def add_note(draft):
    draft.map("notes")["a"] = 1


@tallystick.workflow
async def busy(agent):
    found = [str(await agent.now()), await agent.random_id(), await mail("ann", code["prompt"])]
    try:
        await fail()
    except KeyError as error:
        found += error.args
    found.append(await agent.first(timer=agent.sleep(3600), answer=agent.ask("ok?")))
    found.append(await agent.first(message=agent.receive(), timer=agent.sleep(60)))
    await agent.send("next")
    found += [await agent.receive(), await (await agent.client.agent("c").start(child)).result()]
    found.append(await agent.client.agent("p").run(plain_child))
    await agent.edit_context("plan", add_note)
    async with agent.limit(tallystick.Limit("one", concurrency=1)):
        found += await asyncio.gather(lookup(1), lookup(2))
    with suppress(TimeoutError):
        await asyncio.wait_for(agent.ask("more?"), 1)
    state = await agent.get_state()
    await agent.save({**state, "seen": True})
    return json.loads(json.dumps([found, await agent.get_state()]))


@simulated(contexts=True)
async def test_every_kind_of_call_gets_the_originals_outcome(cluster, client):
    async with client.worker(busy, child):
        run = await client.agent("a").start(busy)
        await has_status(run, "waiting")
        open_trial = await replay_run(busy, run)
        assert open_trial.status == "stopped"
        await client.answer((await run.info()).questions[0], True)  # noqa: FBT003
        result = await run.result()
        made.clear()
        revision = (await client.agent("a").read()).revision
        trial = await replay_run(busy, run)
        assert (trial.result, trial.difference, made) == (result, "", [])
        assert (await client.agent("a").read()).revision == revision
        code["prompt"] = "other"
        assert (await replay_run(busy, run)).error.call == "trial-mail"


@tallystick.workflow
async def changing(agent):
    if action := code.get("action"):
        with suppress(BaseException):
            await action(agent)
    return await lookup(1)


def in_live_step(write):
    @tallystick.step
    async def act():
        await write(tallystick.current_run().agent)

    return lambda agent: act()


async def edit_open_context(agent):
    code["context"].map("notes")["a"] = 1


async def twice(agent):
    await lookup(1)
    await lookup(1)


EFFECTS = {
    "step": lambda agent: refund(1, 1),
    "second equal call": twice,
    "once": lambda agent: mail("bob", ""),
    "named step": lambda agent: agent.step("x", lambda: made.append("named")),
    "step of another agent": lambda agent: code["client"].agent("b").step("x", lambda: made.append("named")),
    "question": lambda agent: agent.ask("pay?"),
    "message": lambda agent: code["client"].agent("b").send("hi"),
    "child": lambda agent: agent.client.agent("b").start(child),
    "inline child": lambda agent: agent.client.agent("b").run(child),
    "plain child": lambda agent: agent.client.agent("b").run(plain_child),
    "schedule": lambda agent: agent.schedule("daily", child, cron="0 0 * * *"),
    "cancel": lambda agent: agent.get_run("r").cancel(),
    "context": lambda agent: agent.edit_context("plan", add_note),
    "hosted tool": lambda agent: think("x", "y", [{"type": "mcp"}]),
    "other agent": in_live_step(lambda agent: code["client"].agent("b").update({"x": 1})),
    "deletion": in_live_step(lambda agent: agent.delete()),
    "branch": in_live_step(lambda agent: agent.fork("side")),
    "payload": in_live_step(lambda agent: code["client"].payloads.put(b"data")),
    "inner step": in_live_step(lambda agent: refund(1, 1)),
    "open context": in_live_step(edit_open_context),
}


@simulated(contexts=True)
async def test_whatever_the_original_has_not_done_stops_a_trial(cluster, client):
    async with client.worker(changing):
        run = await finished(client, changing)
    async with client.context("plan") as code["context"]:
        code["client"], revision = client, (await client.agent("a").read()).revision
        for name, code["action"] in EFFECTS.items():
            trial = await replay_run(changing, run, live=["act", think])
            assert (name, trial.status, made) == (name, "stopped", [])
        await asyncio.sleep(5)
        assert (await client.agent("a").read()).revision == revision
        assert "a" not in code["context"].map("notes")


@simulated()
async def test_a_live_step_changes_only_the_copy_through_any_client(cluster, client):
    async with client.worker(changing):
        run = await finished(client, changing)
    code["action"] = in_live_step(lambda agent: client.agent("a").append(ops.set("/x", 1)))
    trial = await replay_run(changing, run, live=["act"])
    assert (trial.state, trial.difference) == ({"plan": "gold", "x": 1}, "new: test_trials.act with {}")
    assert await client.agent("a").get_state() == {"plan": "later"}


@simulated()
async def test_a_step_that_an_earlier_run_has_made_once_keeps_its_result(cluster, client):
    code["action"] = lambda agent: mail("ann", "hi")
    async with client.worker(changing):
        await finished(client, changing)
        await (second := await client.agent("a").start(changing)).result()
    made.clear()
    assert ((await replay_run(changing, second, live=[mail])).status, made) == ("done", [])


@tallystick.step
async def grade():
    return code["grade"]


@tallystick.workflow
async def graded(agent):
    return 1 / await grade()


@simulated()
async def test_a_call_that_a_retry_has_replaced_is_left_out(cluster, client):
    code["grade"] = 0
    async with client.worker(graded):
        run = await finished(client, graded)
        code["grade"] = 2
        await run.retry(from_call=0)
        await run.result()
    trial = await replay_run(graded, run)
    assert (trial.result, trial.difference) == (0.5, "")


@tallystick.model_call
async def costly(number):
    made.append("model")
    tallystick.usage(dollars=1)
    await asyncio.sleep(1)
    return code["prompt"] == "curt"


@tallystick.workflow(budget={"dollars": 3})
async def limited(agent):
    number = 0
    while (await agent.first(reply=costly(number), limit=agent.sleep(60))) != ("reply", True):
        number += 1


@simulated()
async def test_a_fork_has_its_own_budget_and_no_skipped_sleep_cuts_its_model_off(cluster, client):
    async with client.worker(limited):
        run = await finished(client, limited)
        await (await run.fork(agent="t1")).result()
        assert made == ["model"]
        code["prompt"] = "endless"
        with pytest.raises(tallystick.RunCancelled):
            await (await run.fork(agent="t2")).result()
    assert len(made) <= 5
    assert (await run.info()).usage == {"dollars": 1}


@tallystick.model_call(identified_by=())
async def counted(text):
    made.append(text)
    await asyncio.sleep(code.get("model_s", 0))
    return f"re: {text}"


@tallystick.workflow
async def asking(agent):
    return [await counted(each) for each in code["texts"]]


CHANGED_TEXTS = [  # The new code's requests, the replies of a replay, and what a fork at the last call asks.
    ("bc", "bc", "c"),
    ("c", "c", "c"),
    ("ac", "ac", "c"),
    ("cba", "cba", "c"),
    ("xyz", "abc", "z"),
    ("bz", "bc", "z"),
    ("bcz", None, "cz"),
]


@simulated()
async def test_a_model_call_gets_the_reply_to_the_same_request_if_there_is_one(cluster, client):
    code["texts"] = "abc"
    async with client.worker(asking):
        run = await finished(client, asking)
        for code["texts"], replies, asked in CHANGED_TEXTS:
            trial = await replay_run(asking, run)
            assert trial.result == [f"re: {each}" for each in replies] if replies else trial.status == "stopped"
            await (await run.fork(at=-1, agent=code["texts"])).result()
            assert "".join(made) == asked
            made.clear()


@tallystick.step(name="trial-delay")
async def delay(seconds):
    await asyncio.sleep(seconds)


@tallystick.workflow
async def staggered(agent):
    async def one(text, seconds):
        await delay(seconds)
        return await counted(text)

    return await asyncio.gather(one("a", 5), one("b", 0))


@simulated()
async def test_calls_that_overlap_only_since_a_trial_skips_time_are_not_refused(cluster, client):
    code["model_s"] = 1
    async with client.worker(staggered):
        run = await finished(client, staggered)
        assert (await replay_run(staggered, run)).result == ["re: a", "re: b"]
        assert await (await run.fork(agent="t1")).result() == ["re: a", "re: b"]
        assert await (await run.fork(agent="t2", at=-1, result="fixed")).result() == ["fixed", "re: b"]


@tallystick.workflow
async def timed(agent):
    return await agent.first(reply=counted("a"), late=agent.sleep(3))


@pytest.mark.parametrize(
    ("before_s", "now_s", "winner"), [(20, 1, "reply"), (1, 1, "reply"), (20, 9, "late"), (1, 9, "late")]
)
@simulated()
async def test_a_sleep_takes_its_time_while_a_live_call_runs(cluster, client, before_s, now_s, winner):
    code["model_s"] = before_s
    async with client.worker(timed):
        run = await finished(client, timed)
    code["model_s"] = now_s
    assert (await replay_run(timed, run, live=[counted])).result[0] == winner
    assert (await replay_run(timed, run)).result == await run.result()


@dataclass
class Reply:
    text: str


@tallystick.workflow
async def typed(agent) -> Reply:
    return Reply(await lookup(1))


@tallystick.workflow
async def paired(agent):
    return await lookup(1), 2


@pytest.mark.parametrize(("workflow", "result"), [(typed, Reply("late")), (paired, ("late", 2))])
@simulated()
async def test_the_originals_result_has_its_type(cluster, client, tmp_path, workflow, result):
    async with client.worker(workflow):
        await (run := await finished(client, workflow)).export(path := tmp_path / "case.json")
    assert path.stat().st_mode & 0o077 == 0
    for source in (run, path):
        trial = await replay_run(workflow, source)
        assert trial.result == trial.original_result == result


@simulated()
async def test_a_live_name_has_to_match_something(cluster, client):
    async with client.worker(changing):
        run = await finished(client, changing)
    for name in ("lookup", "test_trials.lookup", "think"):
        assert (await replay_run(changing, run, live=[name])).status == "done"
    with pytest.raises(Invalid) as refused:
        await replay_run(changing, run, live=iter(["lookup", "thnik"]))
    assert refused.value.metadata == {"field": "live"}
    await evaluated(client, changing, live=["lookup"])
    with pytest.raises(CliError):
        await evaluated(client, changing, live=["thnik"])


@tallystick.workflow(budget={"dollars": 1})
async def parent(agent):
    return await (await code["client"].agent("c").start(child)).result()


@simulated()
async def test_a_child_of_a_global_client_is_one_in_the_trial_of_a_file(cluster, client, tmp_path, caplog):
    code["client"] = client
    async with client.worker(parent, child):
        await (await finished(client, parent)).export(path := tmp_path / "case.json")
    assert (await replay_run(parent, path)).result == "from child"
    assert WarningCode.CHILD_UNREACHED not in codes_of(caplog.messages)


@tallystick.workflow
async def planning(agent):
    await agent.append(ops.set("/tasks/t2", code["prompt"]))
    return await agent.get_state()


@simulated()
async def test_the_copy_of_an_old_state_is_upcast(cluster, client):
    await begin(client, "planner-1")
    async with cluster.connect(schemas=[BY_NUMBER]) as newer, newer.worker(planning):
        await (run := await newer.agent("planner-1").start(planning)).result()
        code["prompt"] = "kind"
        assert (await replay_run(planning, run)).result == {"tasks": {"t0": "look", "t1": "leap", "t2": "kind"}}


@tallystick.step
async def research():
    return await think(code["prompt"], await lookup(1))


@tallystick.workflow
async def nested(agent):
    found = await research()
    await fail()
    return found


@simulated()
async def test_a_failed_run_is_forked_inside_a_step_only_if_that_is_live(cluster, client):
    async with client.worker(nested):
        run = await finished(client, nested)
        with pytest.raises(Invalid) as refused:
            await run.fork(at=2, agent="t")
        assert refused.value.metadata == {"field": "live"}
        with pytest.raises(KeyError):
            await (await run.fork(at=2, agent="t", live=[research])).result()
        assert await (await run.fork(at=-1, agent="t2", result=None)).result() == "curt: late"
        assert made == ["think"]


DAMAGES = {
    "empty": lambda text: b"",
    "cut": lambda text: text[: len(text) // 2],
    "binary": lambda text: b"\xff\xfe" + text,
    "list": lambda text: b"[]",
    "other": lambda text: b'{"format": 1}',
    "deep": lambda text: b'{"a":' + b"[" * 100_000,
    "newer": lambda text: text.replace(b'"format": 1', b'"format": 2'),
    "field": lambda text: text.replace(b'"calls"', b'"cals"'),
    "type": lambda text: text.replace(b'"status": "done"', b'"status": 1'),
    "token": lambda text: text.replace(b'"token": "', b'"token": "x'),
}


@simulated()
async def test_a_file_that_is_no_whole_export_is_refused(cluster, client, tmp_path, monkeypatch):
    async with client.worker(ticket):
        await (run := await finished(client, ticket, 7)).export(path := tmp_path / "case.json")
    text = path.read_bytes()
    for damage in DAMAGES.values():
        path.write_bytes(damage(text))
        with pytest.raises(Invalid, match=r"case\.json"):
            await replay_run(ticket, path)
    path.write_bytes(b"\xef\xbb\xbf" + text.replace(b"\n", b"\r\n"))
    assert (await replay_run(ticket, path)).status == "done"
    monkeypatch.setattr(cases, "EXPORT_BYTES", 100)
    for attempt in (replay_run(ticket, path), run.export(path), run.fork(agent="t")):
        with raises_reason(Reason.TOO_LARGE):
            await attempt


@tallystick.model_call
async def chat(messages):
    made.append("model")
    tallystick.usage(dollars=0.01)
    return {"tool": len(messages) == 2, "text": f"{messages[0]}: {messages[-1]}"}


@tallystick.workflow
async def loop(agent, text):
    messages = [code["prompt"], text]
    while (reply := await chat(messages))["tool"]:
        messages = [*messages, await refund(7, 10)]
    return reply["text"]


@simulated()
async def test_a_complaint_leads_to_a_better_prompt(cluster, client, tmp_path):
    await check_complaint(client, loop, code, made, tmp_path)
    for budget, most in (({"dollars": 0.05}, 9), ({"model_calls": 3}, 3), ({"euros": 1}, 5)):
        made.clear()
        rows, spending = await evaluated(client, loop, budget)
        assert spending.problem
        assert 0 < len(made) <= most
        assert "stopped" in {each["status"] for each in rows}


@simulated()
async def test_an_export_has_references_in_place_of_secrets(cluster, client, tmp_path, monkeypatch):
    monkeypatch.setenv("CRM_KEY", "crm-0123456789")
    async with cluster.connect(secrets=[Env("CRM_*")]) as own, own.worker(changing):
        code["found"] = (await own.secrets.resolve({"$secret": "env:CRM_KEY"})).reveal()
        await (run := await finished(own, changing)).export(path := tmp_path / "case.json")
        assert "0123456789" not in path.read_text()
        assert (await replay_run(changing, path, client=own)).result == code["found"]
        assert await (await run.fork(agent="t")).result() == code["found"]
        assert "0123456789" not in str([each.payload async for each in client.agent("t").log()])
