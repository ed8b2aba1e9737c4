"""A resolved secret goes through every way into a real node, and is then found in none of its files."""

from __future__ import annotations

import asyncio
import json
import uuid

import pytest
import pytest_asyncio
from pydantic import BaseModel

import tallystick
from tallystick import Conflict, Happened, Invalid, Mutation, ops
from tallystick.integrations._stores.values import pack, pack_all, unpack_all
from tallystick.schemas import SupportedSchema, upcaster
from tallystick.secrets import Env
from tests.cluster.harness.cluster import Cluster
from tests.cluster.harness.planted import files_with, new_secret

KEY = {"$secret": "env:CRM_KEY"}
MARK = "{{secret:env:CRM_KEY}}"
AWS_ID = "AKIA" + "IOSFODNN7EXAMPLE"

pytestmark = pytest.mark.asyncio(loop_scope="module")


class Login(BaseModel):
    key: str
    other: str = ""


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("secrets")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(folder):
    async with Cluster(folder, node_ids=("a",)) as running:
        yield running


@pytest.fixture
def connect(cluster):
    namespace = f"n{uuid.uuid4().hex}"
    return lambda **options: tallystick.connect(
        cluster.endpoint(cluster.node_ids[0]), namespace=namespace, timeout_s=30, **options
    )


@pytest.fixture
def secret(monkeypatch, folder, tmp_path):
    value = new_secret()
    monkeypatch.setenv("CRM_KEY", value)
    yield value
    assert files_with(value, folder, tmp_path) == []


@pytest_asyncio.fixture(loop_scope="module")
async def client(connect, secret):
    async with connect(secrets=[Env("CRM_*")], redact=True) as made:
        await made.secrets.resolve(KEY)
        yield made


async def test_a_client_that_does_not_ask_stores_all_and_save_removes_it(connect, folder, monkeypatch):
    value = new_secret()
    monkeypatch.setenv("CRM_KEY", value)
    state = {"key": value, "ids": {value: 1}, "id": AWS_ID, "long": "x" * 1000}
    async with connect() as plain, connect(secrets=[Env("CRM_*")]) as client:
        await plain.agent("a").save(state)
        assert await plain.agent("a").get_state() == state
        assert files_with(value, folder)
        await client.secrets.resolve(KEY)
        await client.agent("a").save(state, merge=False)
        assert await plain.agent("a").get_state() == {**state, "key": KEY, "ids": {MARK: 1}}


async def test_appends_events_checkpoints_and_turns(client, secret):
    agent, text = client.agent("a"), f"with {secret}"
    for _ in range(2):
        done = await agent.append(
            ops.set("/a", secret), cause=text, checkpoint="one", metadata={"m": secret}, idempotency_key="k"
        )
    assert (done.seq, done.checkpoint.metadata) == (1, {"m": KEY})
    await agent.update({secret: AWS_ID, "object": await client.secrets.resolve(KEY)})
    await agent.record("call", [text], trace_id=secret)
    await agent.checkpoint("two", metadata={"m": text}, pending_calls=[secret])
    async with agent.turn(note=secret, cause=text) as turn, agent.stream() as stream:
        await (await stream.append(ops.append("/list", text.encode())))
        await turn.end(text)
    async with client.transaction() as team:
        team.agent("a").append(ops.set("/b", text), cause=text)
    await client.team().checkpoint("all", metadata={"m": secret})
    assert await agent.get_state() == {
        "a": KEY,
        MARK: {"$redacted": "aws-key-id"},
        "object": KEY,
        "list": [f"with {MARK}".encode()],
        "b": f"with {MARK}",
    }


async def test_a_merged_secret_replaces_an_object_as_a_string_does(client, secret):
    agent = client.agent("a")
    await agent.save({"a": {"b": {"old": 1}, "kept": 1}, "c": {"old": 1}})
    await agent.append(ops.merge("", {"a": {"b": secret}}), ops.merge("/c", secret))
    assert await agent.get_state() == {"a": {"b": KEY, "kept": 1}, "c": KEY}


async def test_save_and_drift_compare_with_the_redacted_state(client, secret):
    agent, state = client.agent("a"), {"key": secret, "by": {secret: [f"a {secret}"]}, "n": 1}
    await agent.save(state)
    assert await agent.save(state) is await client.agent("a").save(state) is None
    assert await agent.history.drift(state) == []
    await agent.get_state()
    await client.agent("a").update({"key": "of another writer"})
    await agent.save({**state, "n": 2}, merge=True)
    assert await agent.get_state() == {"key": "of another writer", "by": {MARK: [f"a {MARK}"]}, "n": 2}


async def test_strings_stay_strings_under_a_schema(connect, secret):
    async with connect(secrets=[Env("CRM_*")], schemas=[SupportedSchema("state of a", 1)]) as client:
        await client.schemas.register("state of a", {"additionalProperties": {"type": "string"}})
        await client.secrets.resolve(KEY)
        agent = client.agent("a")
        await agent.save({"a": secret})
        await agent.append(ops.set("/b", secret))
        assert await agent.get_state() == {"a": MARK, "b": MARK}
        assert await agent.history.drift({"a": secret, "b": secret}) == []


@pytest.mark.parametrize("size", [10, 300_000])
async def test_the_first_and_a_repeated_step_return_the_same(client, connect, secret, size):
    result = {"key": secret, "text": "x" * size + secret, "of a model": [KEY, MARK, {"$secret": "env:HOME"}]}
    expected = {**result, "id": {"$redacted": "aws-key-id"}}
    assert await client.agent("a").step("s", lambda: {**result, "id": AWS_ID}, cause=secret) == expected
    assert (await client.agent("a").steps.get("s")).result["key"] == KEY
    async with connect(secrets=[Env("CRM_*")]) as again:
        agent = again.agent("a")
        assert await agent.step("s", pytest.fail) == expected
        await agent.steps.load()
        await agent.update({"key": (await agent.step("s", pytest.fail))["key"]})


async def test_a_repeated_step_gets_the_rotated_value(client, secret, monkeypatch):
    await client.agent("a").step("s", lambda: secret)
    monkeypatch.setenv("CRM_KEY", "the next value")
    assert await client.agent("a").step("s", pytest.fail) == "the next value"


async def test_errors_and_refused_changes_of_steps(client, secret, folder):
    agent = client.agent("a")

    def fail():
        raise ValueError(secret + "x" * (16 * 1024 - 2 * len(secret) + 4) + secret)

    with pytest.raises(ValueError, match=secret):
        await agent.step("fails", fail)
    with pytest.raises(Conflict, match=MARK):
        await agent.step("fails", fail)
    assert files_with(secret[:-4], folder) == []

    await agent.steps.begin("found")
    found = await agent.step("found", pytest.fail, on_ambiguous=lambda _: Happened([secret, MARK]))
    assert found == [secret, MARK]

    with pytest.raises(Invalid):
        await agent.step("s", lambda: [secret, MARK], change=[ops.set("/a", secret), ops.delete("/none")])
    for _ in range(2):
        result = await agent.step("s", pytest.fail, change=lambda result: ops.set("/same", result == [secret, MARK]))
        assert result == [secret, MARK]
    assert await agent.get_state() == {"same": True}


async def test_an_outbox_has_none_on_its_disk(client, secret, tmp_path):
    async with client.agent("a").outbox(tmp_path / "a.outbox") as box:
        await box.go_offline()
        await box.append_many([Mutation.of(ops.set("/a", secret), cause=secret), Mutation.event("e", secret)])
        assert box.state == {"a": KEY}
        assert files_with(secret, tmp_path) == []
        await box.reconcile()
    assert await client.agent("a").get_state() == {"a": KEY}


async def test_a_question_is_the_same_when_it_is_asked_again(client, secret):
    agent = client.agent("a")
    for _ in range(2):
        with pytest.raises(TimeoutError):
            await agent.ask(f"Use {secret}?", id="q", response_schema={}, timeout_s=0)
    assert [question.value async for question in client.questions()] == [f"Use {MARK}?"]
    await client.answer("q", secret)
    assert await agent.ask(f"Use {secret}?", id="q", response_schema={}) == KEY


async def test_a_run_repeats_a_step_with_its_secrets(client, secret):
    calls = []

    @tallystick.step(name="secrets-pay", once_per="order", attempts=1)
    async def pay(order, key, key_id, handle, effect_key, state):
        calls.append((key, key_id, handle.reveal()))
        if len(calls) == 1:
            raise asyncio.CancelledError
        state["key"] = key
        return key

    async def work(agent):
        handle = await client.secrets.resolve(KEY)
        return [await pay(1, secret, AWS_ID, handle) for _ in range(2)]

    with pytest.raises(asyncio.CancelledError):
        await client.agent("a").run(work)
    assert await client.agent("a").run(work) == [secret, secret]
    assert calls == [(secret, AWS_ID, secret)] * 2
    assert await client.agent("a").get_state() == {"key": KEY}


async def test_values_of_frameworks_keep_their_types(client, secret):
    def values(text):
        return [text, {"b": text.encode(), "$payload": 1}, json.dumps([text]), "x" * 70_000 + text]

    packed = [*await pack_all(client, values(secret)), await pack(client, values(secret))]
    await client.agent("a").update({"items": packed})
    stored = (await client.agent("a").get_state())["items"]
    assert await unpack_all(client, stored) == [*values(MARK), values(MARK)]


async def test_a_model_can_be_read_back(client, secret):
    @tallystick.step
    async def note(state: Login):
        state.other = secret

    async def work(agent):
        await note()

    agent = client.agent("a")
    await agent.save(Login(key=secret))
    await agent.run(work)
    assert Login(**await agent.get_state()) == Login(key=MARK, other=MARK)


async def test_a_migration_stores_none(client, connect, secret):
    @upcaster("state of a", from_version=1)
    def with_key(state):
        return {**state, "key": secret}

    for _ in range(2):
        await client.schemas.register("state of a", {"type": "object", "title": new_secret()})
    await client.agent("a").append(ops.set("/n", 1), schema_version=1)
    async with connect(secrets=[Env("CRM_*")], schemas=[with_key]) as newer:
        await newer.secrets.resolve(KEY)
        await newer.agent("a").migrate()
    assert await client.agent("a").get_state() == {"n": 1, "key": MARK}


async def test_a_merging_save_redacts_the_values_of_others_too(client, connect):
    agent = client.agent("a")
    await agent.save({"n": 1})
    async with connect() as plain:
        await plain.agent("a").update({"id": AWS_ID})
    await agent.save({"n": 2}, merge=True)
    assert await agent.get_state() == {"n": 2, "id": {"$redacted": "aws-key-id"}}
