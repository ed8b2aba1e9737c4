"""Appends skip the schema checks only if no schema applies, also when one is registered before they are applied."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tallystick.errors import Overloaded, Reason, Refused, Unavailable, Undecided
from tallystick.v1 import common_pb2, state_pb2
from tallystick_node.api.calls import GroupedCall
from tallystick_node.api.headers import revisions_are_of
from tallystick_node.api.logs import StateServicer, _respond_to_append
from tallystick_node.api.writes import GroupedWrites
from tallystick_node.core import limits
from tallystick_node.core.schemas import Subject, SubjectKind
from tallystick_node.storage.state.database import Database
from tallystick_node.versions import NEWEST_VERSION
from tests.unit.api.servicers import HEADERS, AbortedError, Context
from tests.unit.services.test_schema_checks import AT_MOST_10, EVENTS, STATES, Decided, Place
from tests.unit.storage.state.helpers import START_MS, apply_each


@pytest.fixture
def place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Place]:
    for name, value in {"version": NEWEST_VERSION, "is_begun": True, "unix_ms": lambda _log: START_MS}.items():
        monkeypatch.setattr(Decided, name, value)
    database = Database.open(tmp_path / "state.db")
    yield Place(database)
    database.close()


def servicer(place: Place, *, has_checks: bool = True) -> StateServicer:
    checks = place.checks if has_checks else None
    return StateServicer(place.access, place.database.reads, HEADERS, None, checks, None)


def request_of(mutation: state_pb2.Mutation, namespace: str = "demo") -> state_pb2.AppendRequest:
    return state_pb2.AppendRequest(agent=common_pb2.AgentRef(namespace=namespace, agent="a"), mutations=[mutation])


def increment(amount: int, namespace: str = "demo") -> state_pb2.AppendRequest:
    operation = state_pb2.Operation(kind=state_pb2.OPERATION_KIND_INCREMENT, path="/n", value=b"%d" % amount)
    return request_of(state_pb2.Mutation(operations=[operation]), namespace)


class Grouped(Context, GroupedCall):
    def __init__(self) -> None:
        self.path, self.ends_s = "/tallystick.v1.StateService/Append", 0.0


async def together(state: StateServicer, *requests: state_pb2.AppendRequest) -> list[object]:
    """The seq of each append, or the reason for its refusal. Those that leave the group are served after it."""
    group = [Grouped() for _ in requests]
    answers = await GroupedWrites(state._log, HEADERS, [state]).commit(requests, group)
    for at, call in enumerate(group):
        try:
            answers[at] = await state.Append(requests[at], Context()) if call.is_alone else answers[at]
        except AbortedError as error:
            answers[at] = error
    return [each.reason if isinstance(each, Exception) else each.last_seq for each in answers]


async def in_stream(state: StateServicer, *requests: state_pb2.AppendRequest, timeout_s: float = 5.0) -> list[object]:
    """The same for appends that wait together in a stream."""
    revisions_are_of(HEADERS.history)
    done = await state._append_in_order(requests, Context(), timeout_s)
    return [each.reason if isinstance(each, Refused) else _respond_to_append(each, None).last_seq for each in done]


def register_before_next_commit(place: Place) -> None:
    def register() -> None:
        place.access.between = None
        apply_each(place.database, place.register(STATES, AT_MOST_10))

    place.access.between = register


@pytest.mark.parametrize("has_other_schemas", [False, True])
async def test_an_agent_without_a_schema_needs_no_checks(place: Place, *, has_other_schemas: bool) -> None:
    if has_other_schemas:
        apply_each(place.database, place.register(Subject(SubjectKind.STATE, "b"), AT_MOST_10))
    state = servicer(place, has_checks=False)
    assert (await state.Append(increment(20), Context())).last_seq == 1
    assert await together(state, increment(1), increment(1)) == [2, 3]
    assert place.access.proposed == 2


async def test_an_event_is_checked_although_the_state_has_no_schema(place: Place) -> None:
    apply_each(place.database, place.register(EVENTS, b'{"type":"object"}'))
    event = request_of(state_pb2.Mutation(kind="seen", payload=b"1"))
    assert await together(servicer(place), increment(20), event) == [1, Reason.SCHEMA_VIOLATION]


@pytest.mark.parametrize("amount", [10, 11])
async def test_an_append_is_checked_against_a_schema_that_overtakes_it(place: Place, amount: int) -> None:
    register_before_next_commit(place)
    appending = servicer(place).Append(increment(amount), Context())
    if amount > 10:
        with pytest.raises(AbortedError) as refused:
            await appending
        assert refused.value.reason == Reason.SCHEMA_VIOLATION
    else:
        assert (await appending).last_seq == 1


@pytest.mark.parametrize("send", [together, in_stream])
async def test_a_group_keeps_its_order_when_a_schema_overtakes_it(place: Place, send) -> None:
    register_before_next_commit(place)
    assert await send(servicer(place), increment(8), increment(3), increment(2)) == [1, Reason.SCHEMA_VIOLATION, 2]
    assert place.state == b'{"n":10}'


@pytest.mark.parametrize("send", [together, in_stream])
async def test_an_append_to_another_namespace_is_committed_once_when_a_schema_overtakes_it(place: Place, send) -> None:
    register_before_next_commit(place)
    assert await send(servicer(place), increment(1), increment(1, "other")) == [1, 1]


async def test_a_refusal_concerns_only_its_own_append(place: Place) -> None:
    unnamed = increment(1)
    unnamed.agent.agent = ""
    first, refusal, last = await together(servicer(place, has_checks=False), increment(1), unnamed, increment(1))
    assert (first, isinstance(refusal, Reason), last) == (1, True, 2)


async def test_a_group_that_is_partly_committed_is_undecided(place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_after_the_first() -> None:
        if place.access.proposed > 1:
            raise Unavailable("no majority")

    monkeypatch.setattr(limits, "COMMAND_BYTES", 80)
    place.access.between = fail_after_the_first
    with pytest.raises(Undecided, match="1 of 2"):
        await in_stream(servicer(place, has_checks=False), increment(1), increment(1))
    place.access.proposed = 0  # A call that doesn't fit into its group's proposal has an outcome of its own.
    assert await together(servicer(place, has_checks=False), increment(1), increment(1)) == [2, Reason.UNREACHABLE]


async def test_nothing_is_proposed_once_the_time_of_a_call_is_up(place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Context, "time_remaining", lambda _context: 0.0)
    with pytest.raises(Overloaded):
        await in_stream(servicer(place), increment(1), timeout_s=0.0)
    with pytest.raises(AbortedError) as refused:
        await servicer(place).Append(increment(1), Context())
    assert refused.value.reason == Reason.OVERLOADED
    assert place.access.proposed == 0
