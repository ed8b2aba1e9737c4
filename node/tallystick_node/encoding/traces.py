"""Add a trace id to the mutations of an encoded command.

The fingerprint of the request is in the command by then, so a retry from another trace is still recognized.
"""

from __future__ import annotations

from tallystick._generated import log_pb2
from tallystick.v1 import state_pb2
from tallystick_node.core import limits


def with_trace_id(data: bytes, trace_id: str) -> bytes:
    """Return the command with this id in each mutation that has none, where that exceeds no limit."""
    command = log_pb2.Command.FromString(data)
    match command.WhichOneof("body"):
        case "append":
            command.append.mutations[:] = [_traced(raw, trace_id) for raw in command.append.mutations]
        case "transact":
            for part in command.transact.parts:
                part.mutations[:] = [_traced(raw, trace_id) for raw in part.mutations]
        case "begin_step" | "end_step" | "begin_turn" | "end_turn" as name:
            body = getattr(command, name)
            body.mutation = _traced(body.mutation, trace_id)
        case _:
            return data
    traced = command.SerializeToString(deterministic=True)
    return traced if len(traced) <= limits.COMMAND_BYTES else data


def _traced(raw: bytes, trace_id: str) -> bytes:
    mutation = state_pb2.Mutation.FromString(raw)
    mutation.trace_id = mutation.trace_id or trace_id
    traced = mutation.SerializeToString(deterministic=True)
    return traced if len(traced) <= limits.MUTATION_BYTES else raw
