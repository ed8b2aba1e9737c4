"""What the users of an application can do and see with a `Policy`."""

import asyncio
from contextlib import suppress
from urllib.parse import quote

import pytest

import tallystick
from tallystick import ops
from tallystick.http import Policy, create_app, models, policy_auth
from tallystick.http.store import Store
from tallystick.runs.questions import asking, question_log
from tallystick.workflows.execution import Execution
from tallystick.workflows.store import WorkflowStore
from tests.cluster.http.routes import NEEDS
from tests.support.http_api import events, http_client, refusal, served
from tests.wait import until

NAME, CHAT = "chat/ann/1", "agents/chat%2Fann%2F1"


@tallystick.model_call(name="policy_look_up", once_per="account")  # Its request is recorded, and stays hidden too.
async def look_up(account):
    await tallystick.emit("looking")
    return "internal result"


@tallystick.step(name="policy_pay", once_per="order")
async def pay(order):
    raise TimeoutError("internal error")


@tallystick.workflow(name="policy_turn")
async def turn(agent, text, note="", language="en"):
    if text == "pay":
        await pay(17)
    if text == "delegate":
        await (await agent.client.agent("staff").start(turn, "undo")).result()
    if text == "undo":
        try:
            raise ConnectionError("internal error")
        finally:
            await agent.append(ops.set("/refunded", 17))
    if text == "fail":
        raise ConnectionError("internal error")
    await agent.append(ops.set("/text", text), checkpoint="internal-checkpoint")
    tallystick.usage(internal_cost=1)
    return await look_up("internal-account")


@tallystick.workflow(name="policy_payout")
async def payout(agent):
    raise ConnectionError("internal error")


@pytest.fixture
def options():
    return {}


@pytest.fixture
async def http(client, options):
    async def user(request):
        return request.headers.get("x-user")

    policy = Policy(user=user, agents="chat/{user}/", **{"start": {turn: ["text", "language"]}} | options)
    async with (
        served(create_app(client, allow=policy)) as url,
        http_client(f"{url}/v1/", headers={"X-User": "ann"}) as made,
    ):
        yield made


async def say(http, run_id, text="Hello", chat=CHAT, **members):
    return await http.post(f"{chat}/runs", json={"workflow": turn.name, "args": [text], "id": run_id, **members})


async def statuses(client):
    return {run.id: run.status async for run in client.runs()}


async def asked(client, count):
    async def listed():
        found = [each async for each in client.questions(holds=True)]
        return len(found) == count and found

    return await until(listed, f"there are {count} questions")


async def test_every_route_needs_a_login_and_one_of_her_agents(http):
    for route, (body, _) in NEEDS.items():
        assert refusal(await http.request(*route.split(), json=body, headers={"X-User": ""}))[0] == 401
        assert refusal(await http.request(*route.split(), json=body))[0] == 403
    for user, name in (("auth0|123", "chat/auth0@7C123/1"), ("ann/x", "chat/ann@2Fx/1")):
        chat = f"agents/{quote(name, safe='')}"
        assert refusal(await say(http, "1", chat=chat))[0] == 403
        http.headers["X-User"] = user
        assert (await say(http, "1", chat=chat)).status_code == 202
    assert refusal(await http.get("agents?prefix=chat/ann/x/"))[0] == 403


async def test_she_reads_her_state_output_and_status_and_nothing_internal(http, client, folder):
    async with (
        tallystick.connect(folder, namespace=client.namespace, actor="internal-worker", timeout_s=60) as staff,
        staff.worker(turn, version="internal-version"),
    ):
        await say(http, "1")
        await staff.agent(NAME).start(turn, "fail", note="internal note", id="2")
        async with events(http, f"{CHAT}/runs/1/output") as stream:
            output = await stream.take()
        paths = [f"{CHAT}/{path}" for path in ("runs/1", "runs/2?wait_s=60", "state")]
        paths += ["runs?prefix=chat/ann/", "agents?prefix=chat/ann/", "agents?prefix=chat/ann/&order=newest"]
        done, failed, state, runs, *agents = answers = [(await http.get(path)).json() for path in paths]

    assert "internal" not in str([answers, output])
    assert [each["value"] for each in output] == ["looking", "done"]
    assert (done["arguments"]["args"], failed["status"], state["state"]) == (["Hello"], "failed", {"text": "Hello"})
    documented = [(done, models.Run), (state, models.State), (runs["items"][0], models.RunSummary)]
    for record, model in (*documented, *((page["items"][0], models.Agent) for page in agents)):
        assert record.keys() == model.__required_keys__
    for path in ("log", "checkpoints", "state?seq=0", "state?checkpoint=c", "state?branch=b"):
        assert refusal(await http.get(f"{CHAT}/{path}"))[0] == 403
    for path in (f"events?agent={NAME}", "contexts/chat%2Fann%2F1"):
        assert refusal(await http.get(path))[0] == 403


@pytest.mark.parametrize("options", [{"start": {turn.with_options(tags={"plan": "internal"}, priority=3): ["text"]}}])
async def test_her_runs_get_the_tags_and_the_priority_of_the_policy_which_she_does_not_see(http, client):
    await say(http, "1")
    async with client.worker(turn):
        await client.agent(NAME).get_run("1").result()
    assert [(run.tags, run.priority) async for run in client.runs()] == [({"plan": "internal"}, 3)]
    (run,) = (await http.get("runs?prefix=chat/ann/&values=true")).json()["items"]
    assert (run["arguments"]["args"], run["result"], run["tags"], run["priority"]) == (["Hello"], None, {}, 0)
    assert refusal(await http.get("runs?prefix=chat/ann/&tag=plan=internal"))[0] == 403


async def test_what_the_policy_does_not_name_is_refused(http, client):
    assert (await say(http, "1", kwargs={"language": "de"})).status_code == 202
    for members in (
        {"workflow": payout.name, "args": []},
        {"kwargs": {"note": "x"}},
        {"args": ["Hello", "x"]},
        {"args": "H"},
        {"kwargs": {"text": "twice"}},
        {"id": ".."},
        {"delay_s": 1},
        {"at": "2040-01-01T00:00:00Z"},
        {"timeout_s": 0},
        {"tags": {"plan": "pro"}},
        {"priority": 1},
        {"if_busy": "interrupt"},
        {"if_busy": "replace"},
    ):
        assert refusal(await say(http, "2", **members))[0] == 403
    for path in ("log", "checkpoints", "messages", "runs/1/cancel"):
        assert refusal(await http.post(f"{CHAT}/{path}", json={}))[0] == 403
    assert await statuses(client) == {"1": "queued"}


@pytest.mark.parametrize("options", [{"cancel": [turn], "send": True}])
async def test_she_stops_only_the_runs_that_she_may_cancel(http, client, monkeypatch):
    await client.agent(NAME).start(payout, id="tomorrow", at=86400)
    await say(http, "1")
    await say(http, "2", if_busy="interrupt")
    await say(http, "3")
    assert (await say(http, "2", if_busy="interrupt")).status_code == 202  # A repetition leaves later runs alone.
    assert await statuses(client) == {"tomorrow": "queued", "1": "cancelled", "2": "queued", "3": "queued"}

    async def with_a_late_run(store, prefix, listed=Store.open_runs):
        found = await listed(store, prefix)
        await client.agent(NAME).start(payout, id="late")
        return found

    monkeypatch.setattr(Store, "open_runs", with_a_late_run)
    assert (await say(http, "4", if_busy="interrupt")).status_code == 202
    assert refusal(await say(http, "5", if_busy="interrupt"))[0] == 403
    for path, status in (("late/cancel", 403), ("4/cancel?force=true", 403), ("none/cancel", 404), ("4/cancel", 204)):
        assert (await http.post(f"{CHAT}/runs/{path}")).status_code == status
    assert {run.id async for run in client.runs(status="queued")} == {"tomorrow", "late"}
    assert (await http.post(f"{CHAT}/messages", json={"message": 1})).status_code == 204


@pytest.mark.parametrize("options", [{"cancel": [turn], "max_open_runs": 1}])
async def test_a_run_that_she_replaces_makes_room_for_the_new_one(http, client):
    await say(http, "1")
    assert (await say(http, "2", if_busy="replace")).status_code == 202
    assert await statuses(client) == {"1": "cancelled", "2": "queued"}


@pytest.mark.parametrize("options", [{"max_open_runs": 3}])
async def test_she_retries_only_what_she_may_start_and_has_a_limit_of_open_runs(http, client):
    async with client.worker(turn, payout):
        await client.agent(NAME).start(payout, id="payout")
        await client.agent(NAME).start(turn, "fail", note="of the staff", id="staff")
        await client.agent(NAME).start(turn, "undo", id="saga")
        await client.agent(NAME).start(turn, "delegate", id="team")
        await http.get(f"{CHAT}/runs/team?wait_s=60")
        await say(http, "1", "fail")
        await say(http, "2", "fail")
        await http.get(f"{CHAT}/runs/2?wait_s=60")
    for run_id, status in (("payout", 403), ("staff", 403), ("saga", 403), ("team", 403), ("1", 204)):
        assert (await http.post(f"{CHAT}/runs/{run_id}/retry")).status_code == status

    await client.agent("chat/anna/1").start(turn, "Hello")
    for _ in range(2):  # The repetition of an accepted request is accepted at the limit too.
        answers = await asyncio.gather(*(say(http, "1", chat=f"{CHAT}-{number}") for number in range(6)))
        assert sorted(each.status_code for each in answers) == [202] * 2 + [429] * 4
    assert refusal(await http.post(f"{CHAT}/runs/2/retry")) == (429, "RUN_QUOTA")


@tallystick.step(name="policy_ship", attempts=1)
async def ship():
    raise ConnectionError


@tallystick.step(name="policy_refund", attempts=1)
async def refund(*, fails=False):
    if fails:
        raise TimeoutError


async def refunds(agent):
    await refund()


HANDLERS = {
    "step": lambda agent: refund(),
    "task": lambda agent: asyncio.gather(refund()),
    "failed task": lambda agent: asyncio.gather(refund(fails=True)),
    "plain child": lambda agent: agent.client.agent("bank").run(refunds),
    "unschedule": lambda agent: agent.unschedule("fee"),
    "no step": lambda agent: agent.now(),
}


async def ship_or(handler):
    try:
        await ship()
    except ConnectionError:
        await HANDLERS[handler](tallystick.current_run().agent)
        raise


@tallystick.workflow(name="policy_order")
async def order(agent, handler, *, in_step=False):
    with suppress(ConnectionError):  # The code gets over this error, so its handler doesn't count.
        await ship_or("step")
    await refund()
    await (checkout if in_step else ship_or)(handler)


@tallystick.step(name="policy_checkout")
async def checkout(handler):
    await ship_or(handler)


@tallystick.workflow(name="policy_team")
async def team(agent):
    runs = [await agent.client.agent(f"member/{each}").start(payout) for each in range(2)]
    await runs[0].result()


async def only_run(client, agent):
    [run] = [each async for each in client.runs(agent=agent)]
    return client.agent(agent).get_run(run.id)


async def has_failed(run):
    with pytest.raises(OSError):  # noqa: PT011 - the errors of the steps above
        await run.result(timeout_s=60)
    return f"{CHAT}/runs/{run.id}/retry"


@pytest.mark.parametrize("in_step", [False, True])
@pytest.mark.parametrize("options", [{"start": {order: ["handler", "in_step"]}}])
async def test_only_an_operator_retries_a_run_in_which_any_step_has_followed_the_error(http, client, in_step):
    async with client.worker(order):
        runs = {each: await client.agent(NAME).start(order, each, in_step=in_step) for each in HANDLERS}
        paths = {each: await has_failed(run) for each, run in runs.items()}
    answers = {each: await http.post(path) for each, path in paths.items()}

    assert {each for each, answer in answers.items() if answer.status_code != 403} == {"no step"}
    assert answers["no step"].status_code == 204
    assert "a step has run after its error" in answers["step"].json()["detail"]
    await runs["step"].retry()
    assert await runs["step"].status() == "queued"


async def test_she_does_not_retry_a_failure_that_does_not_say_what_has_followed_it(http, client, monkeypatch):
    failure = Execution._failure

    async def of_older_worker(*args):
        return {key: value for key, value in (await failure(*args)).items() if key != "step_after"}

    monkeypatch.setattr(Execution, "_failure", of_older_worker)
    async with client.worker(turn):
        path = await has_failed(await client.agent(NAME).start(turn, "fail"))
    assert "older version" in (await http.post(path)).json()["detail"]


@pytest.mark.parametrize("options", [{"start": {team: []}}])
async def test_a_retry_reads_each_run_once_and_needs_a_small_team_that_has_ended(http, client, monkeypatch):
    async with client.worker(team, payout):
        path = await has_failed(await client.agent(NAME).start(team))
        await has_failed(sibling := await only_run(client, "member/1"))
    await sibling.retry()
    assert refusal(await http.post(path)) == (409, "RUN_CONFLICT")  # The sibling may yet refund something.
    await sibling.cancel(force=True)
    read, get = [], WorkflowStore.get

    def counted(self, agent, *args, **options):
        read.append(agent)
        return get(self, agent, *args, **options)

    monkeypatch.setattr(policy_auth, "_CHECKED_RUNS", 2)
    assert "a team of more than 2 unfinished runs" in (await http.post(path)).json()["detail"]
    monkeypatch.setattr(policy_auth, "_CHECKED_RUNS", 3)
    monkeypatch.setattr(WorkflowStore, "get", counted)
    assert (await http.post(path)).status_code == 204
    assert read == [NAME, "member/0", "member/1"]


@pytest.mark.parametrize("has_failed_before", [False, True])
async def test_her_retry_does_not_reach_a_failure_after_the_check(http, client, monkeypatch, has_failed_before):
    run, open_runs = await client.agent(NAME).start(turn, "fail"), Store.open_runs

    async def fail():
        async with client.worker(turn):
            await has_failed(run)

    async def after_another_failure(*args):
        if has_failed_before:
            await run.retry()
        await fail()
        return await open_runs(*args)

    if has_failed_before:
        await fail()
    monkeypatch.setattr(Store, "open_runs", after_another_failure)
    assert (await http.post(f"{CHAT}/runs/{run.id}/retry")).status_code == (204 if has_failed_before else 409)
    assert (await run.info()).retries == has_failed_before


@tallystick.step(name="policy_charge")
async def charge(amount, *, effect_key):
    pass


@tallystick.workflow(name="policy_diverges")
async def diverges(agent):
    await charge(tallystick.current_run().attempt)
    raise ConnectionError


async def test_she_lists_her_held_runs_without_the_reason(http, client):
    async with client.worker(diverges, turn, grace_s=0):
        held = [await client.agent(name).start(diverges) for name in (f"{NAME}-a", f"{NAME}-b", "chat/bob/1")]
        for run in held:
            await has_failed(run)
            await run.retry()
        await say(http, "asks", "pay")
        await say(http, "asks too", "pay")

        async def all_wait():
            return len([run async for run in client.runs(status="waiting")]) == 4

        await until(all_wait, "the runs wait")
    path = "runs?prefix=chat/ann/&status=held"
    first = (await http.get(f"{path}&limit=1")).json()
    second = (await http.get(f"{path}&limit=1&cursor={first['next_cursor']}")).json()

    listed = [(run["id"], run["status"], run["detail"], run["questions"]) for run in first["items"] + second["items"]]
    assert listed == [(run.id, "waiting", "", []) for run in (held[1], held[0])]
    assert second["next_cursor"] is None
    for run in (*first["items"], (await http.get(f"agents/{quote(held[0].agent, safe='')}/runs/{held[0].id}")).json()):
        assert (run["divergence"], run["resolve_commands"]) == (None, [])
    for status, added in (("failed", "asks"), ("waiting", "asks too")):
        items = (await http.get(f"{path}&status={status}")).json()["items"]
        assert [run["id"] for run in items] == [added, held[1].id, held[0].id]
    assert refusal(await http.get("runs?status=held"))[0] == 403
    assert refusal(await http.get(f"{path}&status=stuck"))[0] == 400


@pytest.mark.parametrize("options", [{}, {"answer": lambda request, question: question.id != "of-staff"}])
async def test_she_answers_only_her_own_questions_and_never_those_of_tallystick(http, client, options):
    for question_id in ("of-staff", "hers"):
        with pytest.raises(TimeoutError):
            await client.agent(NAME).ask("Did it happen? Please say.", id=question_id, timeout_s=0)
    async with client.worker(turn, grace_s=0):
        await say(http, "1", "pay")
        await say(http, "2", "pay")
        questions = await asked(client, 3)

    hers = ["hers"] if options else []
    assert [each["id"] for each in (await http.get("questions?prefix=chat/ann/")).json()["items"]] == hers
    assert refusal(await http.post(f"{CHAT}/questions/hers/answer", json={"value": True, "cause": "staff"}))[0] == 403
    for question in questions * 2:
        path = f"{CHAT}/questions/{question.id}/answer"
        answer = await http.post(path, json={"value": False, "tag": question.tag}, headers={"Idempotency-Key": "k"})
        assert answer.status_code == (204 if question.id in hers else 403)


@pytest.mark.parametrize("options", [{"start": {turn.with_options(budget={"internal_cost": 1}): ["text"]}}])
async def test_her_runs_get_the_budget_of_the_policy(http, client):
    async with client.worker(turn):
        await say(http, "1")
        run = client.agent(NAME).get_run("1")
        with pytest.raises(tallystick.RunCancelled):
            await run.result()
    assert "budget" in (await run.info()).detail


@pytest.mark.parametrize("options", [{"answer": lambda request, question: question.tools <= {"move"}}])
async def test_a_rule_for_several_tools_lets_her_answer_no_other_question(http, client):
    with pytest.raises(TimeoutError):
        await client.agent(NAME).ask("Refund it?", id="manager", timeout_s=0)
    (question,) = [each async for each in client.questions() if each.id == "manager"]
    with suppress(TypeError):  # The transport of this test may raise the application's error.
        answer = await http.post(f"{CHAT}/questions/manager/answer", json={"value": True, "tag": question.tag})
        assert answer.status_code == 500
    assert question in [each async for each in client.questions()]


@pytest.mark.parametrize("options", [{"answer": lambda request, question: question.tools == {"move"}}])
async def test_she_approves_the_allowed_tools_and_changes_no_call(http, client):
    move, refund = {"name": "move", "args": {}}, {"name": "refund", "args": {}}
    values = {
        "loop": {"tool": "move", "arguments": {}},
        "keyed": {"tool": "move", "arguments": {}, "turn_key": "ann"},
        "per-call": {"type": "tool_approval", **move},
        "batch": {"action_requests": [move, move]},
        "mixed": {"action_requests": [move, refund]},
        "text": "move",
        "manager": {"tool": "move", "arguments": {}, "needs": "manager"},
    }
    for question_id, value in values.items():
        approval = tallystick.Question(question_id, NAME, "main", "", value, {})
        await client.agent(question_log(NAME, question_id)).append(asking(approval))
    with pytest.raises(TimeoutError):
        await client.agent(NAME).ask(values["loop"], id="own", timeout_s=0)

    async def answer(question_id, value):
        body = {"value": value, "tag": next(each["tag"] for each in listed if each["id"] == question_id)}
        return (await http.post(f"{CHAT}/questions/{question_id}/answer", json=body)).status_code

    listed = (await http.get("questions?prefix=chat/ann/")).json()["items"]
    assert {each["id"] for each in listed} == {"loop", "keyed", "per-call", "batch"}
    approve = {"type": "approve"}
    for change in ({"type": "edit", "edited_action": move}, {"type": "respond", "message": "It is done."}):
        assert await answer("per-call", change) == 403
        assert await answer("batch", {"decisions": [approve, change]}) == 403
    assert await answer("per-call", approve) == 204
    assert await answer("batch", {"decisions": [approve, {"type": "reject", "message": "Once is enough."}]}) == 204


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"answer": lambda request, question: True}])
async def test_her_stream_has_neither_an_error_nor_a_question_of_tallystick(http, client):
    await say(http, "1", "pay")
    await say(http, "2", "pay")
    async with events(http, f"{CHAT}/runs/2/output", include=["status", "questions"]) as stream, client.worker(turn):
        (question,) = await asked(client, 1)
        async with events(http, f"{CHAT}/runs/2/output", include="questions") as later:
            assert await later.take(1) == [{"event": "questions", "items": []}]
        await client.answer(question.id, value=False)
        *heard, _end = await stream.take()
    assert [each for each in heard if each.keys() != {"event", "status"}] == [
        {"event": "questions", "items": []},
        {"event": "failure", "error": None},
    ]


@pytest.mark.parametrize(("options", "status"), [({}, 413), ({"max_body_bytes": 400_000}, 202)])
async def test_her_requests_have_a_limit_of_their_own(http, status):
    assert (await say(http, "1", "x" * 300_000)).status_code == status


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"max_open_runs": 2}])
async def test_a_second_server_exceeds_her_limit_by_at_most_one_run(http, client, options):
    policy = Policy(user=lambda _: "ann", agents="chat/{user}/", start={turn: ["text"]}, **options)
    async with served(create_app(client, allow=policy)) as url, http_client(f"{url}/v1/") as other:
        await asyncio.gather(*(say(each, str(number)) for number, each in enumerate([http, other] * 6)))
    assert len(await statuses(client)) in (2, 3)


@tallystick.workflow(name="policy_move")
async def move_to(agent, address):
    return await agent.ask(address, id="confirm-address")


@pytest.mark.parametrize("options", [{"answer": lambda request, question: True}])
async def test_her_click_on_an_interrupted_question_does_not_answer_the_next_one(http, client):
    async def streamed_tag(address):
        await client.agent(NAME).start(move_to, address, id=address, if_busy="interrupt")
        async with events(http, f"{CHAT}/runs/{address}/output", include="questions") as stream:
            (event,) = await stream.take(1)
            return (event["items"] or (await stream.take(1))[0]["items"])[0]["tag"]

    path = f"{CHAT}/questions/confirm-address/answer"
    async with client.worker(move_to):
        old, new = await streamed_tag("Paris"), await streamed_tag("Rome")
        for tag, status in ((old, 404), ("", 404), (None, 400)):
            assert (await http.post(path, json={"value": True, "tag": tag})).status_code == status
        assert (await http.post(path, json={"value": False, "tag": new})).status_code == 204
        assert await client.agent(NAME).get_run("Rome").result() is False


@tallystick.workflow(name="policy_held")
async def diverging(agent):
    await agent.append(ops.set("/epoch", agent.epoch))  # Each execution has another one.
    await agent.ask("Go on?", id="go", timeout_s=0)


async def test_no_user_sees_or_decides_the_hold_of_a_run(client):
    with pytest.raises(TimeoutError):
        await client.agent(NAME).run(diverging)
    await client.answer("go", value=True)
    with pytest.raises(tallystick.Conflict, match="held"):
        await client.agent(NAME).run(diverging)
    (hold,) = await asked(client, 1)
    async with served(create_app(client, allow=lambda *_: True)) as url, http_client(f"{url}/v1/") as http:
        assert (await http.get("questions")).json()["items"] == []
        assert (await http.post(f"{CHAT}/questions/{hold.id}/answer", json={"value": "repeat"})).status_code == 404
    assert await asked(client, 1) == [hold]


@pytest.mark.parametrize("options", [{"cancel": [turn]}])
async def test_a_body_that_cannot_be_followed_is_refused_as_invalid(http, client):
    await say(http, "1")
    for path, body in (
        ("runs", "{"),
        ("runs", r'{"workflow": "policy_turn", "args": ["\ud83d"]}'),
        ("runs/1/cancel", '{"force": true}'),
        ("runs/1/cancel", '{"descendants": true}'),
    ):
        answer = await http.post(f"{CHAT}/{path}", content=body, headers={"Content-Type": "application/json"})
        assert refusal(answer)[0] == 400
    assert await statuses(client) == {"1": "queued"}
    assert (await http.post(f"{CHAT}/runs/1/cancel", json={})).status_code == 204
    assert (await http.get(f"{CHAT}/runs/1/output?after=end")).status_code == 204


@pytest.mark.parametrize("options", [{"answer": lambda request, question: question.internal}])
async def test_an_error_of_the_application_ends_her_stream_with_a_problem(http, client, caplog):
    @tallystick.workflow
    async def confirm(agent):
        await agent.ask("Sure?")

    await client.agent(NAME).start(confirm, id="1")
    async with client.worker(confirm, grace_s=0):
        text = (await http.get(f"{CHAT}/runs/1/output?include=questions")).text
    assert "event: problem" in text
    assert "internal" not in text
    assert "no attribute 'internal'" in caplog.text
    caplog.clear()
