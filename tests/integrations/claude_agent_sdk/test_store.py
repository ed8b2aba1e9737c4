"""The store's own methods."""

from __future__ import annotations

import asyncio
import itertools
import json
import subprocess
import sys

import pytest
import trio
from claude_agent_sdk import fold_session_summary
from claude_agent_sdk.testing import run_session_store_conformance

from tallystick import Compacted, Conflict, Invalid, Mutation, RetentionPolicy, StaleOwner, sync
from tallystick.integrations.claude_agent_sdk import TallystickSessionStore, _store
from tests.cluster.harness.folder import Store
from tests.integrations.run_secrets import MARK, VALUE, run_with_secret

KEY = {"project_key": "p", "session_id": "s"}
SUB = {**KEY, "subpath": "subagents/agent-1"}
both = pytest.mark.parametrize("key", [KEY, SUB], ids=["main", "subagent"])


def entry(uuid, **members):
    return {"type": "x", "uuid": str(uuid), **members}


async def summary_of(store):
    [summary] = await store.list_session_summaries("p")
    return summary["data"]


async def test_the_contracts_of_the_sdk(client):
    numbers = itertools.count()
    await run_session_store_conformance(lambda: TallystickSessionStore(client, prefix=f"c{next(numbers)}/"))
    assert next(numbers) > 14


def test_the_contracts_with_trio_on_a_folder(tmp_path):
    folder, numbers = Store(tmp_path / "agents"), itertools.count()

    async def check():
        async with TallystickSessionStore(folder.folder) as first:
            await first.append(KEY, [entry(1)])
            with sync.connect(folder.folder) as client:
                await run_session_store_conformance(lambda: TallystickSessionStore(client, prefix=f"{next(numbers)}/"))
            assert await first.load(KEY) == [entry(1)]

    try:
        trio.run(check)
    finally:
        folder.close()


@both
async def test_a_uuid_is_stored_once_and_entries_without_one_always(store, other, key):
    plain, odd = {"type": "tag", "tag": "t"}, [{"type": "x", "uuid": each} for each in (None, "", 7)]
    await store.append(key, [entry(1, n=1), entry(1, n=2), plain, plain, *odd])
    await other.append(key, [entry(2), entry(1, n=3), plain, *odd, entry(3)])
    await store.append(key, [entry(3), entry(2)])
    assert await store.load(key) == [entry(1, n=1), plain, plain, *odd, entry(2), plain, *odd, entry(3)]


async def test_a_repeated_entry_changes_neither_summary_nor_time(store):
    await store.append(KEY, [entry(1, customTitle="old"), entry(2, customTitle="new")])
    before = await store.list_session_summaries("p")
    await store.append(KEY, [entry(1, customTitle="old")])
    await store.append({**KEY, "session_id": "empty"}, [])
    assert await store.list_session_summaries("p") == before
    await store.append(KEY, [entry(3), entry(1, customTitle="old")])
    assert (await summary_of(store))["custom_title"] == "new"
    assert (await store.list_sessions("p"))[0]["mtime"] > before[0]["mtime"]


async def test_a_long_session_has_flat_cost_and_knows_its_first_uuids(store, client, calls, endpoints, namespace):
    costs = []
    for start in range(0, 1300, 20):
        calls.clear()
        await store.append(KEY, [entry(n, text="x" * 100) for n in range(start, start + 20)])
        costs.append((len(calls), sum(request.ByteSize() + answer_bytes for request, answer_bytes in calls)))
    assert {count for count, _ in costs} == {2}
    assert costs[-1][1] < costs[6][1] + 40
    for name in ("sessions/s", "transcripts/s/main"):  # the nodes remember at most 1,280 idempotency keys of a log
        async with client.agent(f"claude/p/{name}").stream() as stream:
            for _ in range(1300):
                await stream.append_mutation(Mutation.event("other"))
    program = (
        "import asyncio, json, sys; from tallystick.integrations.claude_agent_sdk import TallystickSessionStore as S;"
        "asyncio.run(S(sys.argv[1], namespace=sys.argv[2]).append(*json.loads(sys.argv[3])))"
    )
    command = [sys.executable, "-c", program, endpoints, namespace, json.dumps([KEY, [entry(0), entry(1300)]])]
    await asyncio.to_thread(subprocess.run, command, check=True, timeout=90)
    assert [each["uuid"] for each in await store.load(KEY)] == [str(n) for n in range(1301)]


async def test_calls_at_once_keep_their_order(store):
    sizes = [400_000 if n % 3 == 0 else 1 for n in range(12)]
    await asyncio.gather(*(store.append(KEY, [entry(n, text="x" * size)]) for n, size in enumerate(sizes)))
    assert [each["uuid"] for each in await store.load(KEY)] == [str(n) for n in range(12)]


@both
async def test_two_writers_lose_nothing_and_repeat_nothing(store, other, key):
    async def write(writer, name, field):
        for n in range(15):
            await writer.append(key, [entry(f"{name}{n}", **{field: f"{name}{n}"}), entry(n)])

    await asyncio.gather(write(store, "a", "customTitle"), write(other, "b", "gitBranch"))
    entries = await store.load(key)
    for name in ("a", "b", ""):
        assert [each["uuid"] for each in entries if each["uuid"].rstrip("0123456789") == name] == [
            f"{name}{n}" for n in range(15)
        ]
    if key is KEY:
        assert await summary_of(store) == fold_session_summary(None, KEY, entries)["data"]


def before_commits(monkeypatch, client, action, times=1):
    """Runs `action` between the read of the summary and the write of `client`."""
    read, left = _store._next_summary, iter(range(times))

    async def interrupted(reader, *arguments):
        result = await read(reader, *arguments)
        if reader is client and next(left, None) is not None:
            await action()
        return result

    monkeypatch.setattr(_store, "_next_summary", interrupted)


async def test_a_summary_includes_the_write_that_came_between(store, other, client, monkeypatch):
    await store.append(KEY, [entry(1)])
    before_commits(monkeypatch, client, lambda: other.append(KEY, [entry(2, gitBranch="b")]))
    await store.append(KEY, [entry(3, customTitle="t")])
    assert (await summary_of(store)).items() >= {"git_branch": "b", "custom_title": "t"}.items()


async def test_the_summary_of_a_deleted_session_does_not_come_back(store, other, client, monkeypatch):
    async def replace():
        await other.delete(KEY)
        await other.append(KEY, [entry(2)])

    await store.append(KEY, [entry(1, customTitle="secret")])
    before_commits(monkeypatch, client, replace)
    await store.append(KEY, [entry(3, gitBranch="b")])
    assert await store.load(KEY) == [entry(2), entry(3, gitBranch="b")]
    assert "secret" not in str(await summary_of(store))


async def test_a_writer_that_always_loses_gives_up(store, other, client, monkeypatch):
    monkeypatch.setattr(_store, "ATTEMPTS", 3)
    before_commits(monkeypatch, client, lambda: other.append(KEY, [{"type": "other"}]), times=3)
    with pytest.raises(Conflict, match="3 attempts"):
        await store.append(KEY, [entry(1)])
    assert await store.load(KEY) == [{"type": "other"}] * 3


@pytest.mark.parametrize("leased", ["sessions/s", "transcripts/s/main"])
async def test_summary_and_entries_are_written_and_deleted_together(store, client, leased):
    await store.append(KEY, [entry(1, customTitle="old")])
    await store.append(SUB, [entry(1)])
    async with client.agent(f"claude/p/{leased}").lease(ttl_s=60):
        for write in (store.append(KEY, [entry(2, customTitle="new")]), store.delete(KEY)):
            with pytest.raises(StaleOwner):
                await write
    assert (await summary_of(store))["custom_title"] == "old"
    assert (len(await store.load(KEY)), await store.load(SUB)) == (1, [entry(1)])


async def test_deletion_removes_the_agents_and_forgets_the_uuids(store, client):
    neighbor = {**SUB, "session_id": "s2"}
    for key in (KEY, SUB, {**SUB, "subpath": SUB["subpath"] + "0"}, neighbor):
        await store.append(key, [entry(1)])
    await store.delete(SUB)
    assert await store.list_subkeys(KEY) == ["subagents/agent-10"]
    await store.delete(KEY)
    assert [each.name async for each in client.agents()] == ["claude/p/transcripts/s2/sub/subagents@2Fagent-1"]
    await store.append(KEY, [entry(1, n=2)])
    assert await store.load(KEY) == [entry(1, n=2)]


async def test_a_session_with_more_subagents_than_a_transaction_deletes(store, client):
    await store.append(KEY, [entry(1)])
    for start in range(0, 1000, 100):
        async with client.transaction() as team:
            for n in range(start, start + 100):
                team.agent(f"claude/p/transcripts/s/sub/{n}").record("entry", entry(1))
    await store.delete(KEY)
    await store.delete(SUB)
    assert [each async for each in client.agents()] == []


async def test_listing_is_one_small_call(store, calls):
    for n in range(20):
        await store.append({**KEY, "session_id": f"s{n}"}, [entry(1, text="x" * 20_000)])
    calls.clear()
    assert len(await store.list_session_summaries("p")) == len(await store.list_sessions("p")) == 20
    assert len(calls) == 2 and all(answer_bytes < 20_000 for _, answer_bytes in calls)


async def test_large_transcripts_entries_and_summaries(store, other):
    entries = [entry(n, text=f"{n:09}" * 1000) for n in range(1850)]
    entries[5]["text"], entries[-1]["lastPrompt"] = "é" * 1_500_000, "p" * 1_200_000
    assert len(json.dumps(entries, ensure_ascii=False).encode()) > 17 * 2**20
    await store.append(KEY, entries)
    await store.append(KEY, [entries[5], entry("last")])
    assert await other.load(KEY) == [*entries, entry("last")]
    assert (await summary_of(other))["last_prompt"] == entries[-1]["lastPrompt"]


async def test_entries_come_back_as_the_same_text(store):
    deep = json.loads("[" * 150 + "]" * 150)
    values = [
        {"$payload": "0" * 64, "size_bytes": 1},
        "cut \ud83d",
        "\x00",
        "\ufdd0bytes:x",
        2**70,
        deep,
        {"z": 1, "a": 1.0},
    ]
    entries = [entry(f"\ud83d/~{n}", value=value, customTitle="cut \ud83d") for n, value in enumerate(values)]
    await store.append(KEY, entries)
    assert json.dumps(await store.load(KEY)) == json.dumps(entries)
    assert (await summary_of(store))["custom_title"] == "cut \ud83d"
    with pytest.raises(Invalid):
        await store.append(KEY, [entry("a"), entry("b", value={1})])
    assert len(await store.load(KEY)) == len(entries)


async def test_keys_are_any_text(client):
    store = TallystickSessionStore(client, prefix="x" * 32)
    texts = ["", "a", "a/b", "a/sessions/b", "é😀", "-home-me", "x" * 1000, "x" * 1000 + "y"]
    keys = [{"project_key": text, "session_id": text} for text in texts]
    for key, text in zip(keys, texts, strict=True):
        await store.append(key, [entry(1, text=text)])
        await store.append({**key, "subpath": text + "/"}, [entry(1)])
    for key, text in zip(keys, texts, strict=True):
        assert await store.load(key) == [entry(1, text=text)]
        assert await store.list_subkeys(key) == [text + "/"]
        for listing in (store.list_sessions, store.list_session_summaries):
            assert [each["session_id"] for each in await listing(text)] == [text]
        await store.delete(key)
    with pytest.raises(Invalid, match="subpath"):
        await store.delete({**KEY, "subpath": ""})
    with pytest.raises(Invalid, match="prefix"):
        TallystickSessionStore(client, prefix="x" * 33)


async def test_retention_leaves_a_transcript_whole_and_a_compacted_one_is_not_returned(store, client):
    for n in range(5):
        await store.append(KEY, [entry(n)])
    await client.retention.set(RetentionPolicy(max_mutations=2))
    assert [each async for each in client.retention.run()]
    assert await store.load(KEY) == [entry(n) for n in range(5)]
    (name,) = [each.name async for each in client.agents(prefix="claude/") if "/transcripts/" in each.name]
    await client.agent(name).compact()
    with pytest.raises(Compacted):
        await store.load(KEY)


async def test_appends_continue_when_the_leader_is_killed(store, cluster):
    leader = await asyncio.to_thread(cluster.wait_for_leader)
    entries = [entry(n) if n % 2 else {"type": "no uuid", "n": n} for n in range(40)]
    await store.append(KEY, entries[:1])
    killing = asyncio.create_task(asyncio.to_thread(cluster.kill, leader))
    try:
        for each in entries[1:]:
            await store.append(KEY, [each])
    finally:
        await killing
        await asyncio.to_thread(cluster.start, leader)
    assert await store.load(KEY) == entries


async def test_the_secrets_of_the_calling_run_are_redacted(store, endpoints, namespace, monkeypatch):
    entries = [entry(1, customTitle=VALUE)]
    await run_with_secret(endpoints, namespace, monkeypatch, lambda _agent: store.append(KEY, entries))
    assert await store.load(KEY) == [entry(1, customTitle=MARK)]
    assert VALUE not in str(await summary_of(store))
