"""Check and encode mutations of clients, and decode them.

- `validate_mutation` checks everything that does not depend on a state, once, on the node that proposes the mutation.
- `decode_mutation` does not check again. What it cannot read was written by a newer version.
- A mutation is serialized once. These bytes are hashed, stored and returned to clients. Those of a mutation with an ADD
  or a TRIM are cut and joined, not serialized again, so that nodes with different protobuf libraries get the same hash.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from typing import Final, TypeVar

from google.protobuf.message import DecodeError

from tallystick.errors import Invalid, Reason
from tallystick.v1 import common_pb2, state_pb2
from tallystick_node.core import limits
from tallystick_node.core.causality import ObservedLog
from tallystick_node.core.checks import check_bytes, check_count, check_name
from tallystick_node.core.json_values import (
    END,
    Tokens,
    check_pointer,
    format_pointer,
    is_index,
    parse_json,
    parse_pointer,
)
from tallystick_node.core.merges import MergedBranch, SeqRange
from tallystick_node.core.payloads import find_payload_ids, may_name_payloads
from tallystick_node.core.types import MAIN, RESERVED_KINDS, STATE_KIND, Mutation, Operation, OperationKind
from tallystick_node.encoding.errors import Malformed, UnsupportedFormat

_TupleT = TypeVar("_TupleT", Operation, Mutation)

_tokens: Final = lru_cache(limits.PATHS_IN_MEMORY)(parse_pointer)
_KINDS: Final[Mapping[int, OperationKind]] = {int(kind): kind for kind in OperationKind}

# Every mutation passes through here on every node. Two things save much of that time:
# - `_new` makes a named tuple in half the time of its constructor. It needs all fields, in their order.
# - `repeated[:]` and a loop take half the time of a loop over a repeated field.
_new: Final[Callable[[type[_TupleT], tuple[object, ...]], _TupleT]] = tuple.__new__

_parse: Final = state_pb2.Mutation.FromString
_SET: Final = OperationKind.SET
_DELETE: Final = OperationKind.DELETE
_APPEND: Final = OperationKind.APPEND
_INCREMENT: Final = OperationKind.INCREMENT
_ADD: Final = OperationKind.ADD
_TRIM: Final = OperationKind.TRIM

_MANY: Final = 4
"""Number of mutations from which it is faster to parse them together."""

_CHANGE_FIELDS: Final = frozenset({"kind", "operations", "cause", "append_index", "transaction_offset"})
"""The fields that `_admit_plain` checks or needs not check."""

_PLAIN_FIELDS: Final = _CHANGE_FIELDS | {"payload", "trace_id", "id"}
"""The fields of a mutation that leave all of `Mutation` but `raw` and `operations` at the defaults."""

_PLAIN_KINDS: Final = frozenset(_KINDS) - {int(_ADD), int(_TRIM)}

_END: Final = state_pb2.Mutation(operations=[state_pb2.Operation()]).SerializeToString()
"""An operation without a kind, which marks the end of a mutation among joined ones."""

_OPERATION_TAG: Final = 0x12
_KIND_ADD: Final = state_pb2.Operation(kind=state_pb2.OPERATION_KIND_ADD).SerializeToString()
_KIND_SET: Final = state_pb2.Operation(kind=state_pb2.OPERATION_KIND_SET).SerializeToString()
_KIND_DELETE: Final = state_pb2.Operation(kind=state_pb2.OPERATION_KIND_DELETE).SerializeToString()
_PATH_TAG: Final = 0x12

_PLACES: Final = tuple(
    state_pb2.Mutation(append_index=index).SerializeToString() for index in range(limits.APPEND_MUTATIONS)
)
"""The serialized `append_index` of each mutation of an append."""


def decode_mutation(raw: bytes) -> Mutation:
    """Decode a mutation that was checked before.

    Raises:
        Malformed: the bytes are not a mutation.
        UnsupportedFormat: this version does not know one of its operations.
    """
    try:
        message = _parse(raw)
    except DecodeError as error:
        raise Malformed(f"a mutation: {error}") from error
    operations = []
    try:
        for each in message.operations[:]:
            operations.append(_new(Operation, (_KINDS[each.kind], _tokens(each.path), each.value)))  # noqa: PERF401
    except KeyError as unknown:
        raise UnsupportedFormat(f"unknown operation kind {unknown}") from None
    observed = observed_logs(message.observed) if message.HasField("observed") else None
    return _mutation(message, raw, tuple(operations), tuple(message.payloads[:]), observed)


def decode_mutations(raws: Sequence[bytes]) -> tuple[Mutation, ...]:
    """Return `decode_mutation` of each. Many plain ones take a third of its time."""
    plain = _decode_plain(raws) if len(raws) >= _MANY else None
    return tuple(map(decode_mutation, raws) if plain is None else plain)


def _decode_plain(raws: Sequence[bytes]) -> list[Mutation] | None:
    """Decode mutations of which only the operations matter, and none has pieces. None if there are others."""
    together = _merge(_END.join([*raws, b""]), _PLAIN_FIELDS)
    if together is None:
        return None
    mutations: list[Mutation] = []
    operations: list[Operation] = []
    for each in together.operations[:]:
        number = each.kind
        if number in _PLAIN_KINDS:
            operations.append(_new(Operation, (_KINDS[number], _tokens(each.path), each.value)))
        elif number or len(mutations) == len(raws):
            return None
        else:
            mutations.append(_new(Mutation, (raws[len(mutations)], tuple(operations), (), None, 0, None, None, ())))
            operations.clear()
    return mutations if len(mutations) == len(raws) else None


def _merge(joined: bytes, allowed: frozenset[str]) -> state_pb2.Mutation | None:
    """Parse joined mutations as one. None if any of them has a field that is not allowed.

    Protobuf merges them: the result has the operations of all in order, and each field that any of them has.
    """
    try:
        together = _parse(joined)
    except DecodeError:
        return None
    return together if all(field.name in allowed for field, _ in together.ListFields()) else None


def find_pieces(raw: bytes, operations: Sequence[Operation]) -> tuple[bytes, ...]:
    """Return `Mutation.pieces` for the result of `serialize_mutation`.

    Fields are serialized in the order of their numbers: the mutation's kind if it has one, then its operations, each of
    which begins with its own kind.
    """
    for operation in operations:  # hot path: `any` is slower
        if operation.kind is _ADD or operation.kind is _TRIM:
            break
    else:
        return ()
    at = 0 if raw[0] == _OPERATION_TAG else _field_content(raw, 0)[1]
    pieces = [raw[:at]]
    for operation in operations:
        start, end = _field_content(raw, at)
        if operation.kind is _ADD:
            pieces.append(raw[at:start] + _KIND_SET + raw[start + len(_KIND_ADD) : end])
        elif operation.kind is _TRIM:
            first_item = format_pointer((*operation.tokens, "0")).encode()
            pieces.append(_field(_OPERATION_TAG, _KIND_DELETE + _field(_PATH_TAG, first_item)))
        else:
            pieces.append(raw[at:end])
        at = end
    return (*pieces, raw[at:])


def _field(tag: int, content: bytes) -> bytes:
    """Return a protobuf field with a tag of one byte and less than 16 KiB of content."""
    high, low = divmod(len(content), 0x80)
    return bytes([tag, low | 0x80, high] if high else [tag, low]) + content


def _field_content(raw: bytes, at: int) -> tuple[int, int]:
    """Return start and end of the content of a protobuf field with a tag of one byte and a length."""
    length = shift = 0
    while True:
        at += 1
        length |= (raw[at] & 0x7F) << shift
        shift += 7
        if raw[at] < 0x80:
            return at + 1, at + 1 + length


def mutations_before(raw: bytes) -> int:
    """Return how many mutations of its append or transaction are before a stored one; 0 if version 1 wrote it."""
    message = state_pb2.Mutation.FromString(raw)
    return message.append_index + message.transaction_offset


def admit_mutations(messages: Sequence[state_pb2.Mutation], transaction_offset: int = 0) -> tuple[Mutation, ...]:
    """Check and encode the mutations of an append, or of a part of a transaction.

    Args:
        transaction_offset: number of mutations in the parts before it.

    Raises:
        Invalid: a mutation breaks a rule; `metadata["field"]` names the field, `metadata["mutation"]` is its index.
    """
    messages = messages[: limits.APPEND_MUTATIONS + 1]
    for index, message in enumerate(messages):
        message.append_index, message.transaction_offset = index, transaction_offset
    if _MANY <= len(messages) <= limits.APPEND_MUTATIONS and (plain := _admit_plain(messages)):
        return plain
    admitted: list[Mutation] = []
    for index, message in enumerate(messages):
        if index == limits.APPEND_MUTATIONS:
            raise _too_many("mutations", limits.APPEND_MUTATIONS)
        try:
            admitted.append(validate_mutation(message))
        except Invalid as refused:
            refused.metadata["mutation"] = str(index)
            raise
    if not admitted:
        raise Invalid("an append needs at least one mutation", metadata={"field": "mutations"})
    if sum([len(mutation.observed) for mutation in admitted if mutation.observed]) > limits.APPEND_OBSERVED_LOGS:
        raise _too_many("observed.logs", limits.APPEND_OBSERVED_LOGS)
    return tuple(admitted)


def _admit_plain(messages: Sequence[state_pb2.Mutation]) -> tuple[Mutation, ...]:
    """Return `validate_mutation` of each in half its time, if all are valid and only change the state. Else nothing."""
    raws = [message.SerializeToString() for message in messages]
    joined = b"".join(raws)
    if max(map(len, raws)) > limits.MUTATION_BYTES or may_name_payloads(joined):
        return ()
    if _merge(joined, _CHANGE_FIELDS) is None:
        return ()
    admitted = []
    for message, raw in zip(messages, raws, strict=True):
        if message.kind not in {"", STATE_KIND} or len(message.cause.encode()) > limits.CAUSE_BYTES:
            return ()
        try:
            operations = admit_operations(message.operations[:])
        except Invalid:
            return ()
        admitted.append(_new(Mutation, (raw, operations, (), None, 0, None, None, find_pieces(raw, operations))))
    return tuple(admitted)


def validate_mutation(message: state_pb2.Mutation) -> Mutation:
    """Check and encode one mutation.

    Raises:
        Invalid: it breaks a rule; `metadata["field"]` names the field.
    """
    if cause := message.cause:
        check_bytes("cause", cause.encode(), limits.CAUSE_BYTES)
    if trace_id := message.trace_id:
        check_bytes("trace_id", trace_id.encode(), limits.TRACE_BYTES)
    if id_ := message.id:
        check_bytes("id", id_, limits.MUTATION_ID_BYTES)
    observed = admit_observed(message.observed) if message.HasField("observed") else None
    if message.HasField("merged"):
        check_name("merged.branch", message.merged.branch or MAIN)
        check_bytes("merged.hash", message.merged.hash, limits.OBSERVED_HASH_BYTES)
    raw = serialize_mutation(message)
    kind = message.kind
    if not kind or kind == STATE_KIND:
        if message.payload:
            raise Invalid("only events of a custom kind can have a payload", metadata={"field": "payload"})
        return _admitted(message, raw, admit_operations(message.operations[:]), observed)
    check_name("kind", kind)
    if kind.startswith(RESERVED_KINDS):
        raise Invalid(
            f"kind {kind!r} is reserved: steps and turns have calls of their own",
            metadata={"field": "kind"},
        )
    if message.operations:
        raise Invalid(
            f"a mutation of kind {kind!r} cannot have operations: only {STATE_KIND!r} changes the state",
            metadata={"field": "operations"},
        )
    if message.payload:
        parse_json(message.payload, "payload")
    return _admitted(message, raw, (), observed)


def admit_payloads(field: str, *texts: bytes) -> tuple[bytes, ...]:
    """Return the ids of the payloads to which valid JSON texts refer.

    Raises:
        Invalid: `TOO_LARGE`, there are too many.
    """
    named = find_payload_ids(*texts)
    if len(named) > limits.MUTATION_PAYLOADS:
        raise Invalid(
            f"{field} refers to {len(named)} payloads; the limit is {limits.MUTATION_PAYLOADS}",
            reason=Reason.TOO_LARGE,
            metadata={"field": field, "limit": str(limits.MUTATION_PAYLOADS), "unit": "items"},
        )
    return named


def admit_observed(message: common_pb2.Observed) -> tuple[ObservedLog, ...]:
    """Check the form of what a client says it had read, and return the logs in it. The core ignores untrue claims.

    Raises:
        Invalid: a name, a number or a length breaks a rule; `metadata["field"]` names the field.
    """
    check_count("observed.logs", len(message.logs), limits.OBSERVED_LOGS)
    check_count("observed.contexts", len(message.contexts), limits.OBSERVED_CONTEXTS)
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

    They are those that `admit_mutations` returned: each has its index. A fingerprint covers neither: a retry may have
    read more, and older nodes, which a retry may reach, do not store the places.
    """
    stripped = []
    for place, mutation in zip(_PLACES[: len(mutations)], mutations, strict=True):
        # Hot path: if the index is the last field, as in most appends, cutting it off saves parsing the mutation.
        raw = mutation.raw.removesuffix(place)
        is_last = mutation.observed is None and mutation.merged is None and mutation.takes_back is None
        is_cut = is_last and len(raw) < len(mutation.raw)
        stripped.append(Mutation(raw, mutation.operations) if is_cut else mutation_as_asked(mutation, has_place=True))
    return tuple(stripped)


def mutation_as_asked(mutation: Mutation, *, has_place: bool = False) -> Mutation:
    """Return a mutation without its observations, and without its place in an append if it has one."""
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


def _admitted(
    message: state_pb2.Mutation,
    raw: bytes,
    operations: tuple[Operation, ...],
    observed: tuple[ObservedLog, ...] | None,
) -> Mutation:
    """Return the mutation with the ids of its payloads, which replace those that the client sent."""
    payloads: tuple[bytes, ...] = ()
    if may_name_payloads(raw):
        payloads = admit_payloads("mutation", message.payload, *[operation.value for operation in operations])
    if payloads or message.payloads:
        message.ClearField("payloads")
        message.payloads.extend(payloads)
        raw = serialize_mutation(message)
    return _mutation(message, raw, operations, payloads, observed)


def _mutation(
    message: state_pb2.Mutation,
    raw: bytes,
    operations: tuple[Operation, ...],
    payloads: tuple[bytes, ...],
    observed: tuple[ObservedLog, ...] | None,
) -> Mutation:
    merged = _merged(message) if message.HasField("merged") else None
    takes_back = _takes_back(message) if message.reverts or message.HasField("takes_back") else None
    pieces = find_pieces(raw, operations)
    return _new(Mutation, (raw, operations, payloads, observed, message.schema_version, merged, takes_back, pieces))


def _merged(message: state_pb2.Mutation) -> MergedBranch:
    return MergedBranch(message.merged.branch or MAIN, message.merged.seq, message.merged.hash)


def _takes_back(message: state_pb2.Mutation) -> SeqRange:
    """Return the mutations whose effect a mutation takes back. Older clients name only the first of them."""
    if message.HasField("takes_back"):
        return SeqRange(message.takes_back.first, message.takes_back.last)
    return SeqRange(message.reverts, message.reverts)


def serialize_mutation(message: state_pb2.Mutation) -> bytes:
    """Return the bytes of a mutation that are hashed and stored. Raises `Invalid` if they are too many."""
    raw = message.SerializeToString()  # `deterministic` only sorts maps, of which a mutation has none
    check_bytes("mutation", raw, limits.MUTATION_BYTES)
    return raw


def admit_operations(operations: Sequence[state_pb2.Operation]) -> tuple[Operation, ...]:
    """Check the operations of a mutation.

    Raises:
        Invalid: there are none or too many, or one breaks a rule.
    """
    if not operations:
        raise Invalid("a mutation of the state needs at least one operation", metadata={"field": "operations"})
    if len(operations) > limits.MUTATION_OPERATIONS:
        raise _too_many("operations", limits.MUTATION_OPERATIONS)
    return tuple(map(_admit_operation, operations))


def _admit_operation(message: state_pb2.Operation) -> Operation:
    kind = _KINDS.get(message.kind)
    if kind is None:
        raise _unfit(f"unknown operation kind {message.kind}", "kind")
    path = message.path
    # A path this short is within both limits of `check_pointer`.
    tokens = _tokens(path) if len(path) <= limits.POINTER_TOKENS else check_pointer(path)
    if kind is not _SET:
        _check_place(kind, tokens)
    value = message.value
    _admit_value(kind, tokens, value)
    return _new(Operation, (kind, tokens, value))


def _check_place(kind: OperationKind, tokens: Tokens) -> None:
    if not tokens and kind in {OperationKind.DELETE, OperationKind.INSERT}:
        raise _unfit(f"{kind.name}: the path is empty", "path")
    if tokens and kind is OperationKind.REPLACE:
        raise _unfit("REPLACE replaces the whole state: the path must be empty", "path")
    if kind is OperationKind.INSERT and tokens[-1] != END and not is_index(tokens[-1]):
        raise _unfit("INSERT: the path must end in an index of a list, or '-'", "path")
    if kind is _TRIM:
        check_pointer(format_pointer((*tokens, "0")))  # The log gets this path.


def _admit_value(kind: OperationKind, tokens: Tokens, text: bytes) -> None:
    if kind is _DELETE:
        if text:
            raise _unfit("DELETE has no value", "value")
        return
    nesting = len(tokens) + (1 if kind is _APPEND else 0)
    value = parse_json(text, depth_limit=limits.JSON_DEPTH - nesting)
    if kind is _INCREMENT and (isinstance(value, bool) or not isinstance(value, (int, float))):
        raise _unfit("INCREMENT: the value must be a number", "value")
    if kind is _TRIM and (type(value) is not int or value < 0):
        raise _unfit("TRIM: the value must be a whole number from 0 on", "value")


def _unfit(why: str, field: str) -> Invalid:
    return Invalid(why, reason=Reason.INVALID_OPERATION, metadata={"field": field})


def _too_many(field: str, limit: int) -> Invalid:
    return Invalid(
        f"too many {field}; the limit is {limit}",
        reason=Reason.TOO_LARGE,
        metadata={"field": field, "limit": str(limit), "unit": "items"},
    )
