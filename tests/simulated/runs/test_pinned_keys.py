"""Answers, withdrawals, deletions of team checkpoints and registrations are safe to repeat with their key."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import count
from unittest.mock import patch

import pytest

from tallystick import Client, Conflict, Denied, Invalid, NotFound, Reason, Schemas, Unavailable, Undecided, ops
from tallystick.testing import flaky
from tests.simulated.harness.lost_answers import lost_answer
from tests.simulated.runs.harness import simulated
from tests.simulated.workflows.harness import raises_reason

SUBJECT = "event note"


async def lost_key(client: Client, method: str, call: Awaitable[object]) -> str:
    return (await lost_answer(client, method, call)).metadata["idempotency_key"]


async def key_of_unsent(client: Client, call: Callable[[Client], Awaitable[object]]) -> str:
    """Return the key of a call that ends as `Undecided` although its request never arrived."""
    with patch.object(client._calls, "write", side_effect=Undecided("lost")), pytest.raises(Undecided) as raised:
        await call(client)
    return raised.value.metadata["idempotency_key"]


async def ask(client: Client) -> object:
    """Ask the question, and return its answer if it has one."""
    with suppress(TimeoutError):
        return await client.agent("a").ask("Deploy?", id="go", timeout_s=0)
    return None


def schema(title: str) -> dict[str, str]:
    return {"type": "object", "title": title}


async def titles(client: Client) -> str:
    versions = [each.version async for each in client.schemas.list(SUBJECT)]
    return "".join([(await client.schemas.get(SUBJECT, version)).document["title"] for version in versions])


@pytest.mark.slow
@simulated()
async def test_a_repeated_answer_returns_and_never_answers_a_later_question(client: Client) -> None:
    await ask(client)
    key = await lost_key(client, "Append", client.answer("go", value=True))
    await client.answer("go", value=True, idempotency_key=key)
    with pytest.raises(Conflict):
        await client.answer("go", value=True)
    with pytest.raises(Invalid) as other:
        await client.answer("go", value=False, idempotency_key=key)
    assert (other.value.reason, await ask(client)) == (Reason.KEY_REUSED, True)

    await client.withdraw("go", agent="a")
    await ask(client)
    with pytest.raises(NotFound):
        await client.answer("go", value=True, idempotency_key=key)
    assert await ask(client) is None


@simulated()
async def test_an_answer_that_never_arrived_counts_only_if_it_is_still_the_first(client: Client) -> None:
    await ask(client)
    one, other = [await key_of_unsent(client, lambda via: via.answer("go", value=True)) for _ in range(2)]
    await client.answer("go", value=True, idempotency_key=one)
    assert await ask(client) is True
    with pytest.raises(Conflict) as late:
        await client.answer("go", value=True, idempotency_key=other)
    assert late.value.reason is Reason.QUESTION_ANSWERED


@pytest.mark.parametrize("own_key", [None, "end-1"])
@simulated()
async def test_a_repeated_withdrawal_keeps_a_later_question(client: Client, own_key: str | None) -> None:
    await ask(client)
    key = await lost_key(client, "DeleteAgent", client.withdraw("go", agent="a", idempotency_key=own_key))
    assert own_key in (None, key)
    await client.withdraw("go", agent="a", idempotency_key=key)
    with pytest.raises(NotFound) as missing:
        await client.withdraw("go", agent="a", idempotency_key="end-2")
    assert missing.value.reason is Reason.QUESTION_NOT_FOUND

    await ask(client)
    await client.withdraw("go", agent="a", idempotency_key=key)
    assert [question.id async for question in client.questions()] == ["go"]


@simulated()
async def test_a_repeated_deletion_keeps_a_later_team_checkpoint(client: Client) -> None:
    team = client.team("a")
    await client.agent("a").append(ops.set("/n", 1))
    first = await team.checkpoint("cut")
    key = await lost_key(client, "DeleteTeamCheckpoint", team.delete_checkpoint("cut"))
    deleted = await team.delete_checkpoint("cut", idempotency_key=key)
    later = await team.checkpoint("cut")
    assert first.revision.position < deleted.position < later.revision.position
    assert await team.delete_checkpoint("cut", idempotency_key=key) == deleted
    assert (await team.get_checkpoint("cut")).revision == later.revision

    key = await key_of_unsent(client, lambda via: via.team("a").delete_checkpoint("cut"))
    await team.delete_checkpoint("cut", idempotency_key=key)
    assert [each async for each in team.checkpoints()] == []


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize(
    ("before", "version", "expected"), [("", 0, "AZ"), ("", 1, "AZ"), ("A", 0, "AZ"), ("AB", 0, "ABAZ")]
)
@simulated()
async def test_a_repeated_registration_returns_its_version(
    client: Client, before: str, version: int, expected: str
) -> None:
    schemas = client.schemas
    for title in before:
        await schemas.register(SUBJECT, schema(title))
    key = await lost_key(client, "RegisterSchema", schemas.register(SUBJECT, schema("A"), version=version))
    await schemas.register(SUBJECT, schema("Z"))
    again = await schemas.register(SUBJECT, schema("A"), version=version, idempotency_key=key)
    assert (again.version, again.replayed, await titles(client)) == (len(expected) - 1, True, expected)


@simulated()
async def test_a_registration_that_never_arrived_takes_the_next_free_version_once(client: Client) -> None:
    key = await key_of_unsent(client, lambda via: via.schemas.register(SUBJECT, schema("A")))
    for other in "BC":
        await client.schemas.register(SUBJECT, schema(other))
        assert (await client.schemas.register(SUBJECT, schema("A"), idempotency_key=key)).version == 2
    assert await titles(client) == "BAC"


@simulated()
async def test_a_registration_needs_no_right_to_read(client: Client) -> None:
    with patch.object(Schemas, "get", side_effect=Denied("no right to read")):
        versions = [(await client.schemas.register(SUBJECT, schema(title))).version for title in "AABA"]
        with pytest.raises(Unavailable):
            await lost_answer(client, "RegisterSchema", client.schemas.register(SUBJECT, schema("A")))
    assert (versions, await titles(client)) == ([1, 1, 2, 3], "ABA")


@simulated()
async def test_a_flaky_client_names_the_same_keys(client: Client) -> None:
    outcomes: set[bool] = set()
    for seed in count():
        failing = flaky(client, seed=seed, rate=1, errors=[Undecided])
        with pytest.raises(Undecided) as raised:
            await failing.schemas.register(SUBJECT, schema(str(seed)))
        key = raised.value.metadata["idempotency_key"]
        again = await client.schemas.register(SUBJECT, schema(str(seed)), idempotency_key=key)
        assert (again.version, again.replayed) == (seed + 1, failing.injected[-1].applied)
        outcomes.add(again.replayed)
        if len(outcomes) == 2:
            return


@simulated()
async def test_a_key_that_cannot_protect_the_call_is_refused(client: Client) -> None:
    await ask(client)
    await client.agent("a").append(ops.set("/n", 1))
    await client.team("a").checkpoint("cut")
    of_other_call = await key_of_unsent(client, lambda via: via.schemas.register(SUBJECT, schema("B")))
    for key in ("my-key", of_other_call):
        for call in (
            client.answer("go", value=True, idempotency_key=key),
            client.team("a").delete_checkpoint("cut", idempotency_key=key),
            client.schemas.register(SUBJECT, schema("A"), idempotency_key=key),
        ):
            with raises_reason(Reason.INVALID_REQUEST, field="idempotency_key"):
                await call
    assert (await ask(client), await titles(client)) == (None, "")
    await client.team("a").get_checkpoint("cut")
