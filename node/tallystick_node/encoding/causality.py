"""Check what clients say they had read (observations), and remove it from fingerprints.

- Only the form is checked here. Core ignores observations that cannot be true.
- A fingerprint does not cover observations, since a retry may have read more. Nor does it cover the place of a mutation
  in its append or transaction: older nodes do not store it, and a retry may reach one of them, or arrive after an
  upgrade.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from google.protobuf.message import DecodeError

from tallystick.errors import Invalid, Reason
from tallystick.v1 import common_pb2, state_pb2
from tallystick_node.core import limits
from tallystick_node.core.causality import ObservedLog
from tallystick_node.core.checks import check_bytes, check_name
from tallystick_node.core.logs import Append, Checkpoint, DeleteAgent
from tallystick_node.core.state_machine import AgentCommand
from tallystick_node.core.steps import BeginStep, BeginTurn, EndStep, EndTurn, StepCommand
from tallystick_node.core.types import MAIN, Mutation
from tallystick_node.encoding.errors import Malformed

_PLACES: Final = tuple(
    state_pb2.Mutation(append_index=index).SerializeToString() for index in range(limits.APPEND_MUTATIONS)
)
"""The serialized `append_index` of each mutation of an append."""


def admit_observed(message: common_pb2.Observed) -> tuple[ObservedLog, ...]:
    """Check the observations of a client, and return the logs in them.

    Raises:
        Invalid: a name, a number or a length breaks a rule; `metadata["field"]` names the field.
    """
    _check_count("observed.logs", len(message.logs), limits.OBSERVED_LOGS)
    _check_count("observed.contexts", len(message.contexts), limits.OBSERVED_CONTEXTS)
    logs = observed_logs(message)
    for seen in logs:
        check_name("observed.logs.agent", seen.agent)
        check_name("observed.logs.branch", seen.branch)
        check_bytes("observed.logs.hash", seen.hash, limits.OBSERVED_HASH_BYTES)
    for context in message.contexts:
        check_name("observed.contexts.name", context.name)
        check_bytes("observed.contexts.guid", context.guid, limits.OBSERVED_GUID_BYTES)
        check_bytes("observed.contexts.cursor", context.cursor, limits.OBSERVED_CURSOR_BYTES)
    if len({seen[:2] for seen in logs}) < len(logs):
        raise Invalid("the same log is named twice", metadata={"field": "observed.logs"})
    if len({context.name for context in message.contexts}) < len(message.contexts):
        raise Invalid("the same context is named twice", metadata={"field": "observed.contexts"})
    return logs


def observed_logs(message: common_pb2.Observed) -> tuple[ObservedLog, ...]:
    """Return the logs in observations that were checked before."""
    return tuple([ObservedLog(each.agent, each.branch or MAIN, each.seq, each.hash) for each in message.logs])


def without_observed(mutations: Sequence[Mutation]) -> tuple[Mutation, ...]:
    """Return the mutations of an append, or of a part of a transaction, without observations and their places.

    They are those that `admit_mutations` returned: each has its index.
    """
    stripped = []
    for place, mutation in zip(_PLACES[: len(mutations)], mutations, strict=True):
        # Hot path: if the index is the last field, as in most appends, cutting it off saves parsing the mutation.
        raw = mutation.raw.removesuffix(place)
        is_last = mutation.observed is None and mutation.merged is None and mutation.takes_back is None
        is_cut = is_last and len(raw) < len(mutation.raw)
        stripped.append(Mutation(raw, mutation.operations) if is_cut else _without(mutation, has_place=True))
    return tuple(stripped)


def without_observed_logs(command: AgentCommand | StepCommand) -> AgentCommand | StepCommand:
    """Return the command without observations and places of mutations; the same object if it has none."""
    match command:
        case Append():
            if len(command.mutations) == 1 and command.mutations[0].observed is None:
                return command
            return replace(command, mutations=without_observed(command.mutations))
        case Checkpoint():
            return replace(command, observed=b"") if command.observed else command
        case DeleteAgent():
            return command
        case BeginStep() | EndStep() | BeginTurn() | EndTurn():
            if command.mutation.observed is None:
                return command
            return replace(command, mutation=_without(command.mutation))


def _without(mutation: Mutation, *, has_place: bool = False) -> Mutation:
    if mutation.observed is None and not has_place:
        return mutation
    try:
        message = state_pb2.Mutation.FromString(mutation.raw)
    except DecodeError as error:
        raise Malformed(f"a mutation: {error}") from error
    if mutation.observed is not None:
        message.ClearField("observed")
    message.append_index = message.transaction_offset = 0
    return Mutation(message.SerializeToString(), mutation.operations)  # a fingerprint covers only `raw`


def _check_count(field: str, count: int, limit: int) -> None:
    if count > limit:
        raise Invalid(
            f"{count} {field}, the limit is {limit}",
            reason=Reason.TOO_LARGE,
            metadata={"field": field, "limit": str(limit), "unit": "items"},
        )
