"""Create the mutations of steps and turns, and read their results.

Clients cannot append mutations of these kinds themselves. The payload is a JSON object in a fixed order. The result,
error or note comes last, as the client wrote it, so that it is found without parsing. Before the result of a completed
step there may be a description of its refused change, and before either the preview of its arguments and the
client's details, in Base64.
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Sequence
from typing import Final, NamedTuple

import orjson
from google.protobuf.message import DecodeError

from tallystick.errors import Invalid
from tallystick.v1 import common_pb2, state_pb2
from tallystick_node.core import limits
from tallystick_node.core.checks import check_bytes, check_name, check_number
from tallystick_node.core.json_values import parse_json
from tallystick_node.core.payloads import may_name_payloads
from tallystick_node.core.steps import StepRecord, StepStatus
from tallystick_node.core.types import Mutation, Operation
from tallystick_node.encoding.errors import Malformed
from tallystick_node.encoding.mutations import (
    admit_observed,
    admit_operations,
    admit_payloads,
    find_pieces,
    serialize_mutation,
)

STEP_BEGUN: Final = "step.begun"
STEP_COMPLETED: Final = "step.completed"
STEP_FAILED: Final = "step.failed"
TURN_BEGUN: Final = "turn.begun"
TURN_ENDED: Final = "turn.ended"
CALL: Final = "tallystick.call"
"""The kind of the event with the arguments of a step. Clients also append it themselves."""
PREVIEW_BYTES: Final = 800
"""Maximum size of the preview of a step's arguments, in UTF-8."""
_PREVIEW: Final = "preview"
_DETAILS: Final = "details"
HAS_DETAILS: Final = b'"details":"'
"""The end of a step without these bytes has no details."""
_END_OF_RUN: Final = re.compile(rb'{"step":"run::[^"]+\.ended"')
_NULL: Final = b"null"
_REFUSED_CHANGE: Final = "refused_change"
_parse_mutation: Final = state_pb2.Mutation.FromString


class Failure(NamedTuple):
    """Type and message of the error with which a step failed."""

    type: str
    message: str


def step_begun_mutation(
    name: str, attempt: int, input_digest: bytes, cause: str, observed: common_pb2.Observed | None = None
) -> Mutation:
    """Return the mutation that starts an attempt at a step.

    Raises:
        Invalid: a name, a number or a length breaks a rule. The other mutations here raise it too.
    """
    check_name("name", name)
    check_number("retry_of", attempt, limits.STEP_ATTEMPTS)
    check_bytes("input_digest", input_digest, limits.STEP_DIGEST_BYTES)
    payload: dict[str, object] = {"step": name, "attempt": attempt}
    if input_digest:
        payload["input_digest"] = input_digest.hex()
    return _mutation(STEP_BEGUN, orjson.dumps(payload), cause, observed)


def first_begin(name: str, cause: str) -> bytes:
    """Return the bytes of `step_begun_mutation` for a first attempt whose end has had its name and cause checked."""
    payload = orjson.dumps({"step": name, "attempt": 1})
    return state_pb2.Mutation(kind=STEP_BEGUN, payload=payload, cause=cause).SerializeToString()


def input_digest_of(raw: bytes) -> bytes:
    """Return the digest in a mutation of `step_begun_mutation`, which may be empty."""
    return bytes.fromhex(orjson.loads(_parse_mutation(raw).payload or b"{}").get("input_digest", ""))


def cause_of(raw: bytes) -> str:
    """Return the cause in a mutation."""
    return _parse_mutation(raw).cause


def is_end_of_run(raw: bytes) -> bool:
    """Return whether a mutation completes the step that ends a plain run."""
    message = _parse_mutation(raw)
    return message.kind == STEP_COMPLETED and _END_OF_RUN.match(message.payload) is not None


def call_mutation(payload: bytes) -> Mutation:
    """Return the event with the arguments of a step. `payload` is JSON text."""
    return _mutation(CALL, _checked("call", payload), "", None)


def completed_mutation(
    name: str,
    attempt: int,
    result: bytes,
    cause: str,
    observed: common_pb2.Observed | None = None,
    *,
    operations: Sequence[state_pb2.Operation] = (),
    schema_version: int = 0,
    refused_change: bytes = b"",
    preview: str = "",
) -> Mutation:
    """Return the mutation that completes an attempt.

    Args:
        result: JSON text; empty means null.
        operations: applied to the state. `schema_version` is that of the state from here on; 0: the present one.
        refused_change: JSON text that describes a change that was refused; empty for none.
    """
    _check_attempt(name, attempt)
    if refused_change:
        check_bytes(_REFUSED_CHANGE, refused_change, limits.STEP_REFUSED_CHANGE_BYTES)
        refused = _checked(_REFUSED_CHANGE, refused_change.strip())
        head = _head(name, attempt, preview) + _member(_REFUSED_CHANGE) + refused + b"," + _member("result")
    else:
        head = _head(name, attempt, preview) + _member("result")
    payload = head + _checked("result", result) + b"}"
    return _mutation(STEP_COMPLETED, payload, cause, observed, operations, schema_version)


def failed_mutation(
    name: str,
    attempt: int,
    failure: Failure,
    cause: str,
    observed: common_pb2.Observed | None = None,
    *,
    preview: str = "",
) -> Mutation:
    """Return the mutation that ends an attempt with an error."""
    _check_attempt(name, attempt)
    check_bytes("error.type", failure.type.encode(), limits.NAME_CHARS)
    check_bytes("error.message", failure.message.encode(), limits.STEP_ERROR_BYTES)
    error = orjson.dumps({"type": failure.type, "message": failure.message})
    return _mutation(STEP_FAILED, _head(name, attempt, preview) + _member("error") + error + b"}", cause, observed)


def with_details(end: Mutation, name: str, attempt: int, details: bytes) -> Mutation:
    """Return the end of an attempt with details, or as it is if they don't fit. They never get a step refused."""
    if len(details) > limits.STEP_DETAILS_BYTES:
        return end
    message, head = _parse_mutation(end.raw), _head(name, attempt)
    message.payload = b'%s%s%s",%s' % (head, HAS_DETAILS, base64.b64encode(details), message.payload[len(head) :])
    if len(raw := message.SerializeToString()) > limits.MUTATION_BYTES:
        return end
    return end._replace(raw=raw, pieces=find_pieces(raw, end.operations) if end.operations else end.pieces)


def turn_begun_mutation(
    abandons: int, note: bytes, cause: str, observed: common_pb2.Observed | None = None
) -> Mutation:
    """Return the mutation that starts a turn. `note` is JSON text, or empty."""
    return _mutation(TURN_BEGUN, b'{"abandons":%d,"note":%s}' % (abandons, _checked("note", note)), cause, observed)


def turn_ended_mutation(turn: int, note: bytes, cause: str, observed: common_pb2.Observed | None = None) -> Mutation:
    """Return the mutation that ends the turn that began at seq `turn`."""
    if not turn:
        raise Invalid("a turn is identified by the seq at which it began", metadata={"field": "turn"})
    return _mutation(TURN_ENDED, b'{"turn":%d,"note":%s}' % (turn, _checked("note", note)), cause, observed)


def result_of(raw: bytes, record: StepRecord) -> bytes:
    """Return the result of a completed step as JSON text.

    Raises:
        Malformed: the attempt is not completed, or another mutation completed it.
    """
    if not record.status.is_completed:
        raise Malformed(f"attempt {record.attempt} of step {record.name!r} is not completed")
    return completed_result(raw, record.name, record.attempt)


def refused_change_of(raw: bytes, record: StepRecord) -> bytes:
    """Return the description of a completed step's refused change as JSON text; empty if it was not refused."""
    if record.status is not StepStatus.CHANGE_REFUSED:
        return b""
    return _split_end(raw, record.name, record.attempt, "result").refused_change


def completed_result(raw: bytes, name: str, attempt: int) -> bytes:
    """Return the same as `result_of`, for an attempt that is known to be completed."""
    try:  # hot path when an agent resumes: the usual case of `_split_end`, without its calls
        payload = _parse_mutation(raw).payload
    except DecodeError:
        payload = b""
    value = payload.removeprefix(f'{{"step":"{name}","attempt":{attempt},"result":'.encode())
    if len(value) < len(payload) and value[-1:] == b"}":
        return value[:-1]
    return _split_end(raw, name, attempt, "result").last


def failure_of(raw: bytes, record: StepRecord) -> Failure:
    """Return the error of a failed step.

    Raises:
        Malformed: the attempt has not failed, or another mutation ended it.
    """
    if record.status is not StepStatus.FAILED:
        raise Malformed(f"attempt {record.attempt} of step {record.name!r} has not failed")
    error = orjson.loads(_split_end(raw, record.name, record.attempt, "error").last)
    return Failure(error["type"], error["message"])


def preview_of(raw: bytes, record: StepRecord) -> str:
    """Return the preview of the arguments in the mutation that ended an attempt; empty if it has none."""
    if _member(_PREVIEW) not in raw:
        return ""
    preview = _split_end(raw, record.name, record.attempt, "result" if record.status.is_completed else "error").preview
    return str(orjson.loads(preview)) if preview else ""


def details_of(raw: bytes, record: StepRecord) -> bytes:
    """Return the details in the mutation that ended an attempt; empty if it has none."""
    if HAS_DETAILS not in raw:
        return b""
    field = "result" if record.status.is_completed else "error"
    return base64.b64decode(_split_end(raw, record.name, record.attempt, field).details[1:-1])


class _End(NamedTuple):
    """The values in the mutation that ended an attempt, as JSON text. Those that it doesn't have are empty."""

    details: bytes
    preview: bytes
    refused_change: bytes
    last: bytes


def _split_end(raw: bytes, name: str, attempt: int, field: str) -> _End:
    try:
        payload = _parse_mutation(raw).payload
    except DecodeError as error:
        raise Malformed(f"a mutation: {error}") from error
    head = _head(name, attempt)
    details, rest = _take_member(payload.removeprefix(head), _DETAILS)
    preview, rest = _take_member(rest, _PREVIEW)
    refused, rest = _take_member(rest, _REFUSED_CHANGE)
    if not (payload.startswith(head) and rest.startswith(_member(field)) and rest.endswith(b"}")):
        raise Malformed(f"the mutation does not end attempt {attempt} of step {name!r}")
    return _End(details, preview, refused, rest[len(_member(field)) : -1])


def _take_member(text: bytes, field: str) -> tuple[bytes, bytes]:
    """Return the value of a member if the text begins with it, or nothing, and the text from the next member on."""
    if not text.startswith(_member(field)):
        return b"", text
    text = text.removeprefix(_member(field))
    value = _first_value(text)
    return value, text.removeprefix(value + b",")


def _first_value(text: bytes) -> bytes:
    """Return the JSON value with which a text begins, as it was written."""
    decoded = text.decode()
    try:
        _, end = json.JSONDecoder().raw_decode(decoded)
    except ValueError as error:
        raise Malformed(f"the end of a step: {error}") from error
    return decoded[:end].encode()


def _head(name: str, attempt: int, preview: str = "") -> bytes:
    """Return the first members of a payload. Names need no JSON escapes."""
    head = f'{{"step":"{name}","attempt":{attempt},'.encode()
    if not preview:
        return head
    check_bytes(_PREVIEW, preview.encode(), PREVIEW_BYTES)
    return head + _member(_PREVIEW) + orjson.dumps(preview) + b","


def _member(field: str) -> bytes:
    return f'"{field}":'.encode()


def _check_attempt(name: str, attempt: int) -> None:
    check_name("name", name)
    if not attempt:
        raise Invalid("attempts start at 1", metadata={"field": "attempt"})


def _checked(field: str, text: bytes) -> bytes:
    check_bytes(field, text, limits.STEP_RESULT_BYTES)
    if not text:
        return _NULL
    parse_json(text, field, depth_limit=limits.JSON_DEPTH - 1)
    return text


def _mutation(
    kind: str,
    payload: bytes,
    cause: str,
    observed: common_pb2.Observed | None,
    operations: Sequence[state_pb2.Operation] = (),
    schema_version: int = 0,
) -> Mutation:
    check_bytes("cause", cause.encode(), limits.CAUSE_BYTES)
    seen = admit_observed(observed) if observed is not None else None
    message = state_pb2.Mutation(kind=kind, payload=payload, cause=cause, observed=observed)
    if not (operations or may_name_payloads(payload)):
        return Mutation(serialize_mutation(message), (), observed=seen)
    admitted: tuple[Operation, ...] = ()
    if operations:
        admitted = admit_operations(operations)
        message.operations.extend(operations)
        message.schema_version = schema_version
    payloads = admit_payloads("result", payload, *[operation.value for operation in admitted])
    message.payloads.extend(payloads)
    raw = serialize_mutation(message)
    return Mutation(raw, admitted, payloads, seen, message.schema_version, pieces=find_pieces(raw, admitted))
