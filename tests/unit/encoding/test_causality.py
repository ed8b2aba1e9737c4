"""Observed reads in requests are validated, excluded from the fingerprint, and carried by commands."""

from __future__ import annotations

from copy import replace

import pytest

from tallystick.errors import Invalid, Reason
from tallystick.v1 import common_pb2, state_pb2
from tallystick_node.core import limits
from tallystick_node.core.causality import ObservedLog
from tallystick_node.core.logs import AgentCommand, Append, Checkpoint
from tallystick_node.core.steps import BeginStep, BeginTurn, EndStep, EndTurn, StepCommand
from tallystick_node.core.transactions import Part, Transact
from tallystick_node.core.types import Mutation
from tallystick_node.encoding.commands import (
    decode_commands,
    encode_command,
    encode_request,
    fingerprint,
    without_observed_logs,
)
from tallystick_node.encoding.fingerprints import with_key
from tallystick_node.encoding.mutations import admit_mutations, decode_mutation, validate_mutation
from tallystick_node.encoding.steps import completed_mutation, step_begun_mutation, turn_begun_mutation
from tests.unit.storage.state.helpers import START_MS, target

READ = common_pb2.Observed(
    logs=[common_pb2.ObservedLog(agent="a", seq=3, hash=b"h" * 32), common_pb2.ObservedLog(agent="a", branch="b")],
    contexts=[common_pb2.ObservedContext(name="plan", guid=bytes(16), cursor=b"c")],
)


def log(agent: str = "a", branch: str = "", hash_: bytes = b"") -> common_pb2.ObservedLog:
    return common_pb2.ObservedLog(agent=agent, branch=branch, seq=1, hash=hash_)


def context(name: str = "plan", guid: bytes = b"", cursor: bytes = b"") -> common_pb2.ObservedContext:
    return common_pb2.ObservedContext(name=name, guid=guid, cursor=cursor)


@pytest.mark.parametrize(
    ("observed", "reason", "field"),
    [
        (common_pb2.Observed(logs=[log("")]), Reason.INVALID_NAME, "observed.logs.agent"),
        (common_pb2.Observed(logs=[log(branch="no name")]), Reason.INVALID_NAME, "observed.logs.branch"),
        (common_pb2.Observed(logs=[log(hash_=bytes(33))]), Reason.TOO_LARGE, "observed.logs.hash"),
        (common_pb2.Observed(logs=[log(), log(branch="main")]), Reason.INVALID_REQUEST, "observed.logs"),
        (
            common_pb2.Observed(logs=[log(f"a{at}") for at in range(limits.OBSERVED_LOGS + 1)]),
            Reason.TOO_LARGE,
            "observed.logs",
        ),
        (common_pb2.Observed(contexts=[context("")]), Reason.INVALID_NAME, "observed.contexts.name"),
        (common_pb2.Observed(contexts=[context(guid=bytes(17))]), Reason.TOO_LARGE, "observed.contexts.guid"),
        (
            common_pb2.Observed(contexts=[context(cursor=bytes(limits.OBSERVED_CURSOR_BYTES + 1))]),
            Reason.TOO_LARGE,
            "observed.contexts.cursor",
        ),
        (common_pb2.Observed(contexts=[context(), context()]), Reason.INVALID_REQUEST, "observed.contexts"),
        (
            common_pb2.Observed(contexts=[context(f"c{at}") for at in range(limits.OBSERVED_CONTEXTS + 1)]),
            Reason.TOO_LARGE,
            "observed.contexts",
        ),
    ],
)
def test_a_bad_form_is_refused(observed: common_pb2.Observed, reason: Reason, field: str) -> None:
    with pytest.raises(Invalid) as mutation:
        validate_mutation(state_pb2.Mutation(kind="note", observed=observed))
    assert (mutation.value.reason, mutation.value.metadata["field"]) == (reason, field)
    with pytest.raises(Invalid):
        step_begun_mutation("s", 1, b"", "", observed)
    with pytest.raises(Invalid):
        encode_command(Checkpoint(START_MS, target(), "c", observed=observed.SerializeToString()))


def test_what_was_admitted_is_read_back() -> None:
    admitted = validate_mutation(state_pb2.Mutation(kind="note", observed=READ))
    assert admitted.observed == (ObservedLog("a", "main", 3, b"h" * 32), ObservedLog("a", "b", 0))
    assert decode_mutation(admitted.raw) == admitted
    assert decode_mutation(validate_mutation(state_pb2.Mutation(kind="note")).raw).observed is None
    taken = Checkpoint(START_MS, target(), "c", observed=READ.SerializeToString())
    assert decode_commands(encode_command(taken)) == [taken]


def note(observed: common_pb2.Observed | None) -> Mutation:
    return validate_mutation(state_pb2.Mutation(kind="note", payload=b"1", observed=observed))


def commands(observed: common_pb2.Observed | None) -> list[AgentCommand | StepCommand]:
    said = observed.SerializeToString() if observed is not None else b""
    return [
        Append(START_MS, target(), (note(observed), note(None))),
        Checkpoint(START_MS, target(), "c", observed=said),
        BeginStep(START_MS, target(), "s", 0, step_begun_mutation("s", 1, b"", "", observed)),
        EndStep(START_MS, target(), "s", 1, has_failed=False, mutation=completed_mutation("s", 1, b"1", "", observed)),
        BeginTurn(START_MS, target(), 0, turn_begun_mutation(0, b"", "", observed)),
        EndTurn(START_MS, target(), 1, note(observed)),
    ]


@pytest.mark.parametrize("at", range(6))
def test_a_request_is_the_same_whatever_was_read(at: int) -> None:
    silent, said = commands(None)[at], commands(READ)[at]
    assert fingerprint(silent) == fingerprint(said)
    assert without_observed_logs(said) == silent
    assert without_observed_logs(silent) == silent
    (decoded,) = decode_commands(encode_request(said, "key"))
    assert isinstance(decoded, type(said))
    assert decoded.idempotency is not None
    assert decoded.idempotency.fingerprint == fingerprint(silent)
    assert replace(decoded, idempotency=None) == said


def test_a_transaction_is_too() -> None:
    keyed = [with_key(Transact(START_MS, (Part(target(), (note(observed),)),)), "key") for observed in (None, READ)]
    fingerprints = [each.idempotency.fingerprint for each in keyed if each.idempotency is not None]
    assert len(fingerprints) == 2
    assert fingerprints[0] == fingerprints[1]
    assert keyed[1].parts[0].mutations[0].observed


def test_what_one_append_looks_up_is_bounded() -> None:
    """Each log that was read is looked up while the loop stands still."""
    read = common_pb2.Observed(logs=[log(f"a{at}") for at in range(limits.OBSERVED_LOGS)])
    message = state_pb2.Mutation(kind="note", observed=read)
    most = limits.APPEND_OBSERVED_LOGS // limits.OBSERVED_LOGS
    assert len(admit_mutations([message] * most)) == most
    with pytest.raises(Invalid) as refused:
        admit_mutations([message] * (most + 1))
    assert (refused.value.reason, refused.value.metadata["field"]) == (Reason.TOO_LARGE, "observed.logs")
