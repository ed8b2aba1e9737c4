"""Values of users, packed by the integrations, stored in a simulated node, and read back."""

from __future__ import annotations

import enum
from collections import OrderedDict

import pytest

from tallystick import Invalid, Reason, connect, ops
from tallystick.integrations._stores.values import INLINE_BYTES, pack, pack_all, unpack, unpack_all
from tallystick.testing import SimCluster

NO_NODE = connect("127.0.0.1:1", timeout_s=0.01)
"""Each call to a node fails."""
REFERENCE = {"$payload": "a" * 64, "size_bytes": 1}


def nested(levels):
    value = "innermost"
    for level in range(levels):
        value = [value] if level % 2 else {"in": value}
    return value


ORDINARY = [None, "", "é😀", 2**64 - 1, -(2**63), 1.0, {"$ref": "#/a", "$b": "", "a": [{}, [], None]}, nested(64)]
UNUSUAL = [
    REFERENCE,
    {"a": [REFERENCE], "$$": 1, "$b": "AA=="},
    {"$tallystick.json": "1"},
    {"$tallystick.json": REFERENCE, "range": [0, 1]},
    {"$tallystick.raw": REFERENCE},
    ["\ufdd0bytes:a", "\ufdd0text:a", b"\xff"],
    nested(100),
    nested(250),
    2**64,
    [-(2**63) - 1],
    {"a": float("nan"), "b": float("-inf"), "c": b"\xff"},
]
LARGE = ["é" * INLINE_BYTES, b"\xff" * 3_000_000, {"a": ["x" * 3_000_000, b"\0", REFERENCE, 2**70, "\ud83d"]}]


def run(scenario):
    async def with_client(cluster):
        await scenario(cluster.connect())

    with SimCluster(nodes=1, seed=1) as cluster:
        cluster.run(with_client)


async def stored(client, packed):
    agent = client.agent("a")
    await agent.append(ops.set("/a/b/c", packed))
    return (await agent.read()).state["a"]["b"]["c"]


def test_ordinary_values_stay_as_they_are_and_cost_no_call():
    async def scenario(_):
        for value in [*ORDINARY, b"\xff", {"a": [b""]}]:
            assert await pack(NO_NODE, value) is value
            assert await unpack(NO_NODE, value) is value
        assert await pack_all(NO_NODE, ORDINARY) == ORDINARY

    run(scenario)


def test_values_that_nodes_would_refuse_or_misread_come_back_without_a_call():
    async def scenario(client):
        for value in ORDINARY:
            assert await unpack(NO_NODE, await stored(client, await pack(NO_NODE, value))) == value
        for value in UNUSUAL:  # by their text, since NaN is not equal to itself
            assert repr(await unpack(NO_NODE, await stored(client, await pack(NO_NODE, value)))) == repr(value)
        for value in ["\ud83d", {"\ude00": "\ud83d" + chr(0xDE00)}]:
            assert await unpack(NO_NODE, await stored(client, await pack(NO_NODE, value))) == value

    run(scenario)


@pytest.mark.slow
def test_large_values_become_payloads_that_the_log_keeps():
    async def scenario(client):
        for value in LARGE:
            packed = await stored(client, await pack(client, value))
            assert len(repr(packed)) < 200
            assert await unpack(client, packed) == value
        assert [payload.references async for payload in client.payloads.list()] == [1, 1, 1]

    run(scenario)


def test_subclasses_come_back_as_plain_types():
    class Role(enum.StrEnum):
        USER = "user"

    async def scenario(client):
        value = OrderedDict(role=Role.USER, parts=(1, 2))
        back = await unpack(client, await stored(client, await pack(client, value)))
        assert repr(back) == repr({"role": "user", "parts": [1, 2]})

    run(scenario)


def test_the_order_of_keys_is_kept_on_request():
    async def scenario(client):
        value = [{"b": 1, "a": {"d": 2, "c": 3}}]
        packed = [await pack(client, value, keep_order=True), *await pack_all(client, [value], keep_order=True)]
        assert repr(await unpack_all(client, await stored(client, packed))) == repr([value, value])

    run(scenario)


@pytest.mark.slow
def test_a_list_fits_into_one_mutation():
    values = [f"{number:04}" * 250 for number in range(3000)] + ["small", REFERENCE, b"\xfe" * 2000, *LARGE]

    async def scenario(client):
        packed = await stored(client, await pack_all(client, values))
        assert packed[3000] == "small"
        assert await unpack_all(client, packed) == values
        assert await unpack(client, packed[1]) == values[1]
        assert len([payload async for payload in client.payloads.list()]) < 20

    run(scenario)


@pytest.mark.slow
def test_values_that_cannot_be_stored_are_refused():
    endless = []
    endless.append(endless)

    async def scenario(_):
        for value, reason in [({1: 2}, Reason.INVALID_JSON), ([{1}], Reason.INVALID_JSON), (endless, Reason.TOO_DEEP)]:
            with pytest.raises(Invalid) as caught:
                await pack(NO_NODE, value)
            assert caught.value.reason is reason
        with pytest.raises(Invalid, match="several parts"):
            await pack_all(NO_NODE, ["x" * 200] * 10_000)

    run(scenario)
