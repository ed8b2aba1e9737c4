"""The writes of the actions, without a browser: on a real node, whose answers get lost."""

from __future__ import annotations

import asyncio
import functools
import uuid
from unittest import mock

import pytest
from anyio.from_thread import start_blocking_portal

from tallystick import Conflict, Invalid, SeqRange, StaleOwner, Undecided, ops
from tallystick._model.digests import digest_of
from tallystick._model.names import PAUSES
from tallystick.json_text import from_text, to_text
from tallystick.testing import LocalCluster
from tallystick_node.console import limits
from tallystick_node.console.actions.agent_dialog import Fork, Settlement, failure
from tallystick_node.console.actions.answer_dialog import Answer
from tallystick_node.console.actions.answer_form import Kind, form_for
from tallystick_node.console.actions.pauses import PERSON, Pauses
from tallystick_node.console.actions.refusal import NotSent
from tallystick_node.console.actions.state_dialog import Change, Plan, part_text, plan_edit, plan_rollback, with_part
from tallystick_node.console.clients import Clients
from tests.wait import until


@pytest.fixture(scope="module")
def node():
    """A node, and a loop on a thread: Playwright has that of the main thread."""
    with start_blocking_portal() as portal, portal.wrap_async_context_manager(LocalCluster(nodes=1)) as cluster:
        yield portal, cluster


def with_client(test):
    def run(node):
        portal, cluster = node

        async def call():
            async with cluster.connect(f"t-{uuid.uuid4().hex[:8]}", timeout_s=30) as client:
                try:
                    await test(cluster, client)
                except pytest.fail.Exception as failed:  # not an `Exception`, so it would end the loop of all tests
                    raise AssertionError(failed.msg) from failed

        portal.call(call)

    return run


async def lose_answer(cluster, owner, method, send):
    """Call `send`, in which the node applies the request of `owner.method`, and the client never learns it."""
    real = getattr(owner, method)

    async def lossy(*arguments, **options):
        await cluster.fail_next(10_000, after_effect=True)
        try:
            return await real(*arguments, **options, timeout_s=1)
        finally:
            await cluster.heal()

    setattr(owner, method, lossy)
    with pytest.raises(Undecided):
        await send()
    delattr(owner, method)


@pytest.mark.parametrize(
    ("schema", "kind", "choices"),
    [
        (None, Kind.YES_NO, ()),
        ({"type": "boolean"}, Kind.YES_NO, ()),
        ({"type": "boolean", "const": True}, Kind.CHOICE, (True,)),
        ({"type": "string", "enum": ["a", "b"]}, Kind.CHOICE, ("a", "b")),
        ({"anyOf": [{"enum": [1, 2]}, {"const": None}]}, Kind.CHOICE, (1, 2, None)),
        ({"anyOf": [{"const": 1}, {"type": "string"}]}, Kind.JSON, ()),
        ({"enum": list(range(limits.CHOICES + 1))}, Kind.JSON, ()),
        ({"type": "string"}, Kind.TEXT, ()),
        ({"type": ["string", "null"], "required": 3}, Kind.JSON, ()),
        ({"properties": {"day": {}}, "required": ["day"]}, Kind.FIELDS, ()),
        ({"properties": {"day": {}}, "required": ["other"]}, Kind.JSON, ()),
        (True, Kind.JSON, ()),
    ],
)
def test_the_form_fits_the_schema(schema, kind, choices):
    assert (form_for(schema).kind, form_for(schema).choices) == (kind, choices)


def test_values_survive_the_editor():
    value = {"n": 2**64 - 1, "f": 1.0, "raw": b"\0\xff", "mark": "\ufdd0bytes:x", ":k": "é\u202e\x7f\r\U000e0001😀"}
    text = to_text(value)
    assert text.replace("\n", "").isprintable()
    assert "é" in text
    assert repr(from_text(text)) == repr(value)


@pytest.mark.parametrize("text", ["", "{", "NaN", "1e999", str(2**64), '{"a": 1, "a": 2}', '"\\ud800"', "[" * 5000])
def test_text_that_would_be_stored_as_something_else_is_refused(text):
    with pytest.raises(Invalid):
        from_text(text)


def test_a_part_of_a_large_state_is_edited():
    state = {"big": "x" * limits.EDITOR_BYTES, "a/b": [1, {"c": 2}]}
    assert part_text(state, "/a~1b/1/c") == "2"
    assert with_part(state, ["a/b", "1", "c"], 3) == {**state, "a/b": [1, {"c": 3}]}
    assert state["a/b"] == [1, {"c": 2}]
    for path in ("", "/big", "big", "/none", "/a~1b/2", "/a~1b/-1"):
        with pytest.raises(NotSent):
            part_text(state, path)


@with_client
async def test_an_edit_is_merged_and_conflicts_wait_for_a_choice(cluster, client):
    agent = client.agent("a")
    await agent.save({"limit": 1, "n": 1, "other": 1})
    base = await agent.read()
    await agent.update({"n": 2, "other": 2})
    edited = {"limit": 5, "n": 9, "other": 1}
    unresolved = await plan_edit(agent, base, edited, None)
    assert (unresolved.is_open, unresolved.changes) == (True, ())
    assert [(each.path, each.ours, each.theirs) for each in unresolved.conflicts] == [("/n", 2, 9)]
    assert [each.path for each in (await plan_edit(agent, base, edited, "stored")).changes] == ["/limit"]

    plan = functools.partial(plan_edit, agent, base, edited, "mine")
    shown = await plan()
    await agent.update({"n": 2.0})  # equal in Python, but not what was shown
    shown = await Change(plan).send(agent, shown)
    assert isinstance(shown, Plan)
    await agent.update({"other": 3})
    assert await Change(plan).send(agent, shown) == 5
    assert not (await Change(plan).send(agent, shown)).changes  # a second tab
    assert await agent.get_state() == {"limit": 5, "n": 9, "other": 3}


@with_client
async def test_a_write_just_after_the_plan_is_not_overwritten(cluster, client):
    agent = client.agent("a")
    for n in (1, 2):
        await agent.save({"n": n})
    shown = await plan_rollback(agent, 1)

    async def overtaken():
        plan = await plan_rollback(agent, 1)
        await agent.save({"n": 3})
        return plan

    assert (await Change(overtaken).send(agent, shown)).changes[0].before == 3
    assert await agent.get_state() == {"n": 3}


@with_client
async def test_a_rollback_that_is_sent_again_happens_once(cluster, client):
    agent = client.agent("a")
    for n in (1, 2, 3):
        await agent.save({"n": n})
    plan = functools.partial(plan_rollback, agent, 1)
    send = functools.partial(Change(plan).send, agent, await plan())
    await lose_answer(cluster, agent, "append_many", send)
    await agent.save({"n": 3}, merge=False)  # so the same changes would fit again
    assert await send() == 4
    log = [each async for each in agent.log()]
    assert (len(log), log[3].cause, log[3].mutation.takes_back) == (5, "console:rollback to seq 1", SeqRange(2, 3))


@with_client
async def test_a_state_of_an_older_schema_is_not_written(cluster, client):
    agent = client.agent("a")
    await client.schemas.register("state of a", {"type": "object"}, version=1)
    await agent.append(ops.set("/eur", 1), schema_version=1)
    base = await agent.read()
    await client.schemas.register("state of a", {"type": "object", "title": "cents"}, version=2, compatibility="none")
    await agent.append(ops.replace({"cents": 100}), schema_version=2)
    with pytest.raises(NotSent, match="schema version 1, and the present one version 2"):
        await plan_rollback(agent, 1)
    with pytest.raises(NotSent, match="migrated"):
        await plan_edit(agent, base, {"eur": 1, "tip": 2}, None)


@with_client
async def test_a_fork_happens_once_and_only_at_the_point_that_was_shown(cluster, client):
    agent = client.agent("a")
    await agent.save({"n": 1})
    point = await agent.state_digest()
    await agent.save({"n": 2})
    send = functools.partial(Fork(agent, point).send, "b")
    await lose_answer(cluster, agent, "fork", send)
    await send()
    assert await agent.on_branch("b").get_state() == {"n": 1}
    await agent.delete()
    await agent.save({"n": 7})
    with pytest.raises(NotSent, match="created again"):
        await Fork(agent, point).send("c")


@with_client
async def test_only_the_attempt_that_was_shown_is_settled_and_once(cluster, client):
    agent = client.agent("a")
    first = (await agent.steps.begin("pay")).step
    second = (await agent.steps.begin("pay", retry_of=1)).step
    with pytest.raises(NotSent, match="begun again"):
        await Settlement(first).send(agent, 1)
    send = functools.partial(Settlement(second).send, agent, failure("not in the bank's list"))
    await lose_answer(cluster, agent.steps, "fail", send)
    await send()
    with pytest.raises(NotSent, match="has failed meanwhile"):
        await Settlement(second).send(agent, 1)
    assert (await agent.read()).seq == 3


@with_client
async def test_only_the_question_that_was_shown_is_answered_and_once(cluster, client):
    async def ask(words):
        with pytest.raises(TimeoutError):
            await client.agent("a").ask(words, id="q", timeout_s=0)
        return await anext(client.questions())

    small = await ask("Pay 5?")
    await client.withdraw("q", agent="a")
    large = await ask("Pay 5,000?")
    with pytest.raises(NotSent, match="replaced"):
        await Answer(client, small).send(value=True)
    values = [True, False]
    sent = await asyncio.gather(*(Answer(client, large).send(each) for each in values), return_exceptions=True)
    assert {type(each) for each in sent} == {type(None), NotSent}
    assert await client.agent("a").ask("Pay 5,000?", id="q") is values[sent.index(None)]


@with_client
async def test_a_pause_lasts_while_it_has_an_owner(cluster, client):
    agent, pauses = client.agent("a"), Pauses()
    async with Clients(functools.partial(cluster.connect, timeout_s=30), client.namespace) as clients:
        one, other = await asyncio.gather(*(pauses.acquire(clients, agent, tab) for tab in ("one", "other")))
        assert one is other
        pauses.keep(agent)
        pauses.release(agent, "one")
        pauses.release(agent, "other")
        await one.save({"n": 1})
        with pytest.raises(StaleOwner):
            await agent.save({"n": 2}, merge=False)
        pauses.release(agent, PERSON)
        again = await pauses.acquire(clients, agent, "one")  # while the first is being released
        assert again is not one
        with pytest.raises(Conflict):
            await client.agent("a").pause(wait_s=0).__aenter__()
        await pauses.close()
        await agent.save({"n": 2}, merge=False)


@with_client
async def test_a_pause_that_ran_out_is_reported_and_asked_for_again(cluster, client):
    agent, pauses = client.agent("a"), Pauses()
    async with Clients(functools.partial(cluster.connect, timeout_s=30), client.namespace) as clients:
        first = await pauses.acquire(clients, agent, PERSON)
        assert not pauses.is_lost(agent)
        request = client.agent(f"{PAUSES}{digest_of(['a', 'main'])}/asked")
        await request.release_lease((await request.describe_lease()).epoch)
        await until(lambda: pauses.is_lost(agent), within_s=60)
        second = await pauses.acquire(clients, agent, PERSON)
        assert second is not first
        await second.save({"n": 1})
        with mock.patch.object(limits, "PAUSES", 1), pytest.raises(NotSent, match="limit"):
            await pauses.acquire(clients, client.agent("b"), PERSON)
        await pauses.close()
