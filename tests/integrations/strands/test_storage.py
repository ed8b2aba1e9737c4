"""The methods of the storage, on three nodes."""

import asyncio
import random

import pytest
from strands.storage import InMemoryStorage, Storage
from strands.types.exceptions import StorageError

from tallystick import Agent, Unavailable
from tallystick.integrations.strands import COMPACT_EVERY, INLINE_BYTES, TallystickStorage
from tests.integrations.run_secrets import MARK, VALUE, run_with_secret

LONG = "long/" + "x" * 1000
KEYS = [
    "a",
    "A",
    "a/b",
    "a/b/c",
    "a.b",
    "ab",
    "a b",
    "a@2Fb",
    "-a",
    "ü/😀",
    "\ud83d",
    "z",
    LONG,
    LONG + "/y",
    LONG + "z",
]


async def test_values_come_back_unchanged(storage, twin):
    assert isinstance(storage, Storage)
    assert await twin.read("k") is None
    noise = random.Random(1).randbytes
    reference = b'{"$payload": "' + b"a" * 64 + b'", "size_bytes": 1}'
    for value in [b"", bytes(range(256)), reference, noise(INLINE_BYTES - 1), noise(3_000_000), b"small again"]:
        await storage.write("k", value)
        assert await twin.read("k") == value
    await storage.write("k", bytearray(b"array"))
    assert repr(await twin.read("k")) == "b'array'"


async def test_keys_are_read_and_listed_as_in_the_store_of_strands(storage, twin):
    model = InMemoryStorage()
    for number, key in enumerate([*KEYS, "//a//slashes/"]):
        await storage.write(key, bytes([number]))
        await model.write(key, bytes([number]))
    for key in [*KEYS, "a/slashes", "/a/b/", "missing"]:
        assert await twin.read(key) == await model.read(key)
    cut = [LONG[:length] for length in (150, 156, 157, 190, 191, 500)]
    for query in ["", "/", "a", "a/", "//a//b", "a@", "-", "ü", "none", "long/", *cut, LONG + "/", LONG + "q"]:
        assert await twin.list(query) == await model.list(query)


@pytest.mark.parametrize("key", ["", "///", "../a", "a/../b", "a\\b"])
async def test_keys_that_strands_refuses_are_refused(storage, key):
    for view in (storage, storage.namespace("n")):
        for call in (view.write(key, b""), view.read(key), view.delete(key)):
            with pytest.raises(StorageError):
                await call
    with pytest.raises(StorageError):
        await storage.list("../")


async def test_views_and_prefixes_see_only_their_keys(storage, client):
    await storage.write("notes-old", b"tea")
    await storage.namespace("/notes/").namespace("").namespace("ann").write("drinks", b"green tea")
    await TallystickStorage(client, prefix="strands/other/").write("k", b"tea")
    notes = storage.namespace("notes")
    assert await storage.list() == ["notes-old", "notes/ann/drinks"]
    assert await notes.list() == ["ann/drinks"]
    assert await notes.read("ann/drinks") == b"green tea"
    assert [found.key for found in await notes.search("tea")] == ["ann/drinks"]
    await notes.delete("ann/drinks")
    assert await storage.list() == ["notes-old"]


async def test_a_search_strategy_indexes_each_write_and_answers(client):
    class FirstLetters:
        def __init__(self):
            self.keys = {}

        async def index(self, storage, key, data):
            self.keys[chr(data[0])] = key  # fails for an empty value

        async def search(self, storage, query):
            return [self.keys[query]]

    storage = TallystickStorage(client, search_strategy=FirstLetters())
    await storage.write("/k/", b"abc")
    assert await storage.search("a") == ["k"]
    with pytest.raises(StorageError, match="was written"):
        await storage.write("empty", b"")
    assert await storage.read("empty") == b""


async def test_deleting_removes_the_data_of_one_key(storage, client):
    await storage.write("a", b"x" * 300_000)
    await storage.write("a", b"secret")
    await storage.write("a/b", b"stays")
    await storage.delete("a")
    await storage.delete("a")
    assert (await storage.read("a"), await storage.list()) == (None, ["a/b"])
    assert len([agent async for agent in client.agents()]) == 1
    assert [payload.references async for payload in client.payloads.list()] == [0]


async def test_overwriting_a_key_2000_times_keeps_few_values(storage, twin, client):
    async def write(writer, numbers):
        for number in numbers:
            await writer.write("k", b"%04d" % number * 250)

    await storage.write("k", b"x" * 300_000)
    await asyncio.gather(*(write((storage, twin)[start % 2], range(start, 2000, 20)) for start in range(20)))
    await storage.write("k", b"last")
    (agent,) = [agent async for agent in client.agents()]
    assert agent.seq == 2002
    assert len([mutation async for mutation in client.agent(agent.name).log()]) <= COMPACT_EVERY
    assert agent.log_size_bytes < COMPACT_EVERY * 1500
    assert [payload.references async for payload in client.payloads.list()] == [0]
    assert await twin.read("k") == b"last"


async def test_a_large_value_outlasts_the_compaction_of_its_own_write(storage, client):
    for _ in range(COMPACT_EVERY - 1):
        await storage.write("k", b"small")
    await storage.write("k", b"x" * 300_000)
    assert [payload.references > 0 async for payload in client.payloads.list()] == [True]
    assert await storage.read("k") == b"x" * 300_000


async def test_a_write_succeeds_although_its_compaction_fails(storage, monkeypatch, caplog):
    async def refused(self):
        raise Unavailable("no leader")

    monkeypatch.setattr(Agent, "compact", refused)
    for number in range(COMPACT_EVERY):
        await storage.write("k", bytes([number]))
    assert await storage.read("k") == bytes([COMPACT_EVERY - 1])
    assert caplog.text.count("were not removed") == 1


async def test_failures_are_storage_errors_and_never_a_missing_key(storage):
    await storage.aclose()
    for call in (storage.write("k", b""), storage.read("k"), storage.delete("k"), storage.list()):
        with pytest.raises(StorageError) as caught:
            await call
        assert isinstance(caught.value.__cause__, Unavailable)


async def test_the_secrets_of_the_calling_run_are_redacted(storage, endpoints, namespace, monkeypatch):
    await run_with_secret(endpoints, namespace, monkeypatch, lambda _agent: storage.write("a", VALUE.encode()))
    assert await storage.read("a") == MARK.encode()
