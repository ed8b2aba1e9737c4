"""A replay takes neither one edit for another, nor one context for another."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import date
from functools import partial
from types import SimpleNamespace
from uuid import UUID, uuid4

import pydantic
import pytest

import tallystick
from examples.research import team
from tests.simulated.workflows.harness import happened, has_status, is_held, raises_reason, simulated

pytestmark = pytest.mark.slow


def add_item(item, plan):
    plan.list("items").append(item)


class Finding(pydantic.BaseModel):
    text: str = ""
    id: UUID = pydantic.Field(default_factory=uuid4)


@dataclass
class Remark:
    text: str = ""
    lock: object = None


@dataclass
class NumberedRemark(Remark):
    id: UUID = field(default_factory=uuid4)


def add_text(item, plan):
    add_item(item.text, plan)


FORMS = {
    "model": lambda item: partial(add_text, Finding(text=item)),
    "dataclass": lambda item: partial(add_text, Remark(item, lock=asyncio.Lock())),
    "object": lambda item: partial(add_text, SimpleNamespace(text=item, client=SimpleNamespace(session=uuid4()))),
    "wrapped": lambda item: partial(lambda edit, plan: edit(plan), partial(add_item, item)),
    "error": lambda item: partial(lambda error, plan: add_item("ab"[not error], plan), {"a": OSError()}.get(item)),
    "nested": lambda item: partial(lambda found, plan: add_text(found[0], plan), [Finding(text=item)]),
    "date": lambda item: partial(lambda day, plan: add_item(chr(day.year), plan), date(ord(item), 1, 1)),
    "closure": lambda item: lambda plan: add_item(item, plan),
    "default": lambda item: lambda plan, item=item: add_item(item, plan),
    "partial": lambda item: partial(add_item, item),
}


@tallystick.workflow
async def edits_in_any_order(agent, form):
    for item in "ba" if happened else "ab":
        await agent.edit_context("plan", FORMS[form](item))
        await agent.sleep(3)
    return (await agent.read_context("plan"))["items"]


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("form", FORMS)
@simulated(contexts=True)
async def test_the_values_of_a_function_identify_its_edit(cluster, client, form):
    async with client.worker(edits_in_any_order):
        await has_status(run := await client.agent("ann").start(edits_in_any_order, form), "waiting")
        happened.append("deployed")
        await is_held(run)
        happened.clear()
        await run.retry()
        assert await run.result(timeout_s=60) == ["a", "b"]


@tallystick.workflow
async def edits_with_random_default(agent, key):
    await agent.edit_context("plan", partial(add_text, NumberedRemark("a")), key=key)
    await agent.sleep(3)
    return await agent.read_context("plan")


@simulated(contexts=True)
async def test_a_dataclass_with_a_factory_needs_a_key(cluster, client):
    with pytest.raises(tallystick.Invalid, match=r"NumberedRemark\.id"):
        await client.agent("ann").run(edits_with_random_default, "")
    assert await client.agent("bob").run(edits_with_random_default, "a") == {"items": ["a"]}


@tallystick.workflow
async def edits_with_changing_values(agent):
    @tallystick.step(attempts=2)
    async def answer_and_edit():
        happened.append("attempt")
        await agent.edit_context("plan", partial(add_item, len(happened)), key="answer")
        if len(happened) == 1:
            raise ConnectionError

    await agent.edit_context("plan", partial(add_item, len(happened)), key="first")
    await answer_and_edit()
    await agent.sleep(5)
    return (await agent.read_context("plan"))["items"]


@simulated(contexts=True)
async def test_other_values_repeat_no_edit_that_has_a_key(cluster, client):
    async with client.worker(edits_with_changing_values):
        run = await client.agent("ann").start(edits_with_changing_values)
        assert await run.result() == [0, 1]


@tallystick.workflow
async def edits_in_a_step(agent, has_keys):
    @tallystick.step(attempts=2)
    async def add_items():
        for item in "abc":
            await agent.edit_context("plan", partial(add_item, item), key=item if has_keys else "")
            if not happened:
                happened.append("failed")
                raise ConnectionError

    await add_items()


@simulated(contexts=True)
async def test_an_edit_in_a_step_needs_a_key_from_the_first_attempt(cluster, client):
    with pytest.raises(tallystick.Invalid, match="needs a `key`"):
        await client.agent("ann").run(edits_in_a_step, has_keys=False)
    await client.agent("bob").run(edits_in_a_step, has_keys=True)
    assert await client.stored_context("plan").to_json() == {"items": ["a", "b", "c"]}


@tallystick.workflow
async def edits_carelessly(agent):
    await agent.edit_context("plan", lambda plan: add_item("done", plan))
    left = ["lost"]
    await agent.edit_context("plan", lambda plan: add_item(left.pop(), plan))


@simulated(contexts=True)
async def test_an_edit_that_changes_a_variable_is_refused(cluster, client):
    with pytest.raises(tallystick.Invalid, match="changed left"):
        await client.agent("ann").run(edits_carelessly)
    assert await client.stored_context("plan").to_json() == {"items": ["done"]}


@tallystick.workflow
async def edits_with_rewritten_lambda(agent):
    happened.append("began")
    if len(happened) == 1:
        await agent.edit_context("plan", lambda plan: add_item("old", plan))
    else:
        await agent.edit_context("plan", lambda plan: add_item("new", plan))
    await agent.sleep(5)
    return (await agent.read_context("plan"))["items"]


@pytest.mark.parametrize(("decision", "items"), [("keep", ["old"]), ("repeat", ["old", "new"])])
@simulated(contexts=True)
async def test_a_rewritten_lambda_holds_a_run(cluster, client, decision, items):
    async with client.worker(edits_with_rewritten_lambda):
        run = await client.agent("ann").start(edits_with_rewritten_lambda)
        await asyncio.sleep(20)
        await run.resolve(decision)
        assert await run.result() == items


@tallystick.workflow
async def edits_with_unknown_lambdas(agent):
    on_one_line = [lambda plan: add_item(1, plan), lambda plan: add_item(2, plan)]
    for number, function in enumerate([*on_one_line, eval("lambda plan: add_item(3, plan)")]):  # noqa: S307
        with pytest.raises(tallystick.Invalid, match="could not recognize the lambda"):
            await agent.edit_context("plan", function)
        await agent.edit_context("plan", function, key=str(number))
    return await agent.edit_context("plan", lambda plan: sorted(plan.list("items"), key=lambda item: -item))


@simulated(contexts=True)
async def test_a_lambda_whose_text_is_unknown_needs_a_key(cluster, client):
    assert await client.agent("ann").run(edits_with_unknown_lambdas) == [3, 2, 1]


@tallystick.workflow
async def edits_with_new_layout(agent):
    happened.append("began")
    if len(happened) == 1:
        await agent.edit_context("plan", lambda plan: add_item("once", plan))
    else:
        await agent.edit_context(
            "plan",
            lambda plan: add_item("once", plan),  # A comment changes nothing.
        )
    await agent.sleep(5)
    return (await agent.read_context("plan"))["items"]


@simulated(contexts=True)
async def test_a_lambda_may_move_and_change_its_layout(cluster, client):
    assert await client.agent("ann").run(edits_with_new_layout) == ["once"]
    assert len(happened) == 2


USES = {
    "read": lambda agent: agent.read_context("plan"),
    "edit": lambda agent: agent.edit_context("plan", partial(add_item, 1)),
    "claim": lambda agent: agent.claim("plan", "tasks", "t1"),
    "wait": lambda agent: agent.wait_for(agent.client.context("plan"), path="/missing", equals=None),
}


@tallystick.workflow
async def uses_context_twice(agent, first, second):
    await USES[first](agent)
    await agent.receive()
    await USES[second](agent)


@pytest.mark.parametrize("is_made_again", [False, True])
@simulated(contexts=True)
async def test_a_run_notices_that_its_context_was_deleted(cluster, client, is_made_again):
    await client.create_context("plan")
    pairs = {"read": "edit", "claim": "edit", "edit": "wait", "wait": "read"}
    async with client.worker(uses_context_twice):
        runs = {first: await client.agent(first).start(uses_context_twice, first, pairs[first]) for first in pairs}
        for run in runs.values():
            await has_status(run, "waiting")
        await client.delete_context("plan")
        if is_made_again:
            await client.create_context("plan")
        for name, run in runs.items():
            await client.agent(name).send("go on")
            with pytest.raises(tallystick.NotFound):
                await run.result()
        await client.create_context("plan", exist_ok=True)
        await runs["read"].retry()
        await runs["read"].result()


@tallystick.workflow
async def waits_for_field(agent):
    await agent.edit_context("plan", lambda plan: plan.map("tasks").set_many({"t1/hash": b"x"}))
    wait = partial(agent.wait_for, path="/tasks/t1/hash", timeout_s=0)
    with pytest.raises(tallystick.Invalid, match="write bytes as"):
        await wait(agent.client.context("plan"), equals=b"x")
    await wait(agent.client.context("plan"), equals={"$bytes": "eA=="})
    return await wait(agent.client.agent("bob"), equals=b"x") == b"x"


@simulated(contexts=True)
async def test_a_wait_finds_bytes_under_a_key_with_a_slash(cluster, client):
    await client.agent("bob").update({"tasks": {"t1": {"hash": b"x"}}})
    assert await client.agent("ann").run(waits_for_field)


@simulated(contexts=True)
async def test_the_research_team_neither_repeats_a_finding_nor_reuses_a_plan(cluster, client):
    async with client.context("bees") as plan:
        plan.board("tasks").add("01", question="Why?", status="done")
    await client.agent("bees/0").run(team.researcher, "bees", ["01"])
    assert "findings" not in await client.stored_context("bees").to_json()
    with pytest.raises(ValueError, match="already has a plan"):
        await client.agent("bees").run(team.research, "wasps")


@tallystick.workflow
async def goes_on_after_lost_task(agent, keyless):
    for task in "ab":
        with suppress(tallystick.StaleOwner):
            await agent.claim("plan", "tasks", task)
            await agent.read_context("plan", key="" if keyless == "read" else task)
            await agent.edit_context("plan", partial(add_item, "begun"), key="" if keyless == "edit" else task)
            if task == "a":
                raise ConnectionError


@pytest.mark.parametrize("keyless", ["read", "edit", ""])
@simulated(contexts=True)
async def test_reads_and_edits_need_keys_after_a_lost_task(cluster, client, keyless):
    async with client.context("plan") as plan, client.worker(goes_on_after_lost_task):
        run = await client.agent("ann").start(goes_on_after_lost_task, keyless)
        with pytest.raises(ConnectionError):
            await run.result()
        await plan.board("tasks").claim("a")
        await run.retry()
        if keyless:
            with pytest.raises(tallystick.Invalid, match="has lost a task"):
                await run.result()
        else:
            await run.result()
    assert (await client.stored_context("plan").to_json())["items"] == ["begun"] * (1 if keyless else 2)


@simulated(contexts=True)
async def test_creating_a_context_from_json_says_what_to_do(cluster, client):
    with pytest.raises(tallystick.Invalid, match="must be a Yjs update"):
        await client.create_context("plan", seed={"notes": ""})


@tallystick.workflow
async def gains_a_lambda(agent):
    if happened:
        await agent.edit_context("plan", lambda plan: add_item("added", plan), key=happened[-1])
    for _ in range(2):
        await agent.edit_context("plan", lambda plan: add_item("first", plan), key="t1")
    await agent.receive()
    return (await agent.read_context("plan"))["items"]


@simulated(contexts=True)
async def test_two_lambdas_cannot_share_a_key(cluster, client):
    async with client.worker(gains_a_lambda):
        await has_status(run := await client.agent("ann").start(gains_a_lambda), "waiting")
        happened.append("t1")
        await client.agent("ann").send("go on")
        assert "a key of its own" in (await is_held(run)).detail
    assert await client.stored_context("plan").to_json() == {"items": ["first", "first"]}


@tallystick.workflow
async def reads_in_step(agent):
    @tallystick.step(attempts=2)
    async def poll_the_plan():
        content = await agent.read_context("plan")
        await agent.edit_context("plan", partial(add_item, 1), key="first")
        if not content:
            raise ConnectionError
        return content

    return await poll_the_plan()


@simulated(contexts=True)
async def test_each_attempt_at_a_step_reads_again(cluster, client):
    await client.create_context("plan")
    assert await client.agent("ann").run(reads_in_step) == {"items": [1]}


@tallystick.workflow
async def claims_on_board(agent, board):
    await agent.claim("plan", board, "t1")


@simulated(contexts=True)
async def test_a_claim_needs_a_valid_name_of_a_board(cluster, client):
    for board in ("", "b" * 129):
        with raises_reason(tallystick.Reason.INVALID_NAME):
            await client.agent("ann").run(claims_on_board, board)


@tallystick.workflow
async def is_held_before_its_wait(agent):
    try:
        await agent.edit_context("plan", partial(add_item, len(happened)))
        wait = agent.wait_for(agent.client.agent("bob"), path="/go", equals=1, timeout_s=60)
        return (await asyncio.gather(wait, agent.receive()))[0]
    finally:
        await agent.edit_context("plan", partial(add_item, "ended"))


async def held_run(client):
    await has_status(run := await client.agent("ann").start(is_held_before_its_wait), "waiting")
    happened.append("deployed")
    await client.agent("ann").send("wake up")
    await asyncio.sleep(20)
    return run


@simulated(contexts=True)
async def test_a_value_that_comes_in_time_counts_for_a_held_run(cluster, client):
    async with client.worker(is_held_before_its_wait):
        run = await held_run(client)
        await client.agent("bob").update({"go": 1})
        await asyncio.sleep(400)
        await run.resolve("keep")
        assert await run.result() == 1


@tallystick.workflow
async def marks_task(agent):
    for status in ["claimed", "working"] if happened else ["working"]:
        await agent.edit_context("plan", partial(add_item, status), key="task")
    await agent.receive()


@simulated(contexts=True)
async def test_an_inserted_edit_with_the_same_key_does_not_repeat_the_stored_one(cluster, client):
    async with client.worker(marks_task):
        await has_status(run := await client.agent("a").start(marks_task), "waiting")
        happened.append("deploy")
        assert not (await client.check_runs(marks_task))[0].is_safe
        await client.agent("a").send("continue")
        assert (await is_held(run)).divergence.code == "new_call"


@tallystick.workflow
async def marks_start_and_end(agent):
    if not happened:
        await agent.edit_context("plan", partial(add_item, "started"), key="task")
    await agent.receive()
    await agent.edit_context("plan", partial(add_item, "paid"), key="task")


@tallystick.workflow
async def reads_before_and_after(agent):
    await agent.edit_context("plan", partial(add_item, "started"))
    if not happened:
        await agent.read_context("plan")
    await agent.receive()
    await agent.read_context("plan")


@pytest.mark.parametrize("removes", [True, False])
@pytest.mark.parametrize("workflow", [marks_start_and_end, reads_before_and_after], ids=["edit", "read"])
@simulated(contexts=True)
async def test_a_run_is_held_before_a_removed_call_leaves_its_result_to_a_later_one(cluster, client, workflow, removes):
    async with client.worker(workflow):
        await has_status(run := await client.agent("a").start(workflow), "waiting")
        happened.extend(["deploy"] * removes)
        await client.agent("a").send("continue")
        await (is_held(run) if removes else run.result(timeout_s=60))
