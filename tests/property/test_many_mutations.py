"""The mutations of a long append are checked, decoded and stripped together. Each must come out as it does alone."""

from __future__ import annotations

import pytest

from tallystick.errors import Invalid
from tallystick.v1 import common_pb2, state_pb2
from tallystick_node.core import limits
from tallystick_node.encoding import mutations
from tallystick_node.encoding.errors import Malformed, UnsupportedFormat
from tallystick_node.encoding.mutations import (
    admit_mutations,
    decode_mutation,
    decode_mutations,
    validate_mutation,
    without_observed,
)


def operation(kind="SET", path="/a", value=b"1"):
    return state_pb2.Operation(kind=f"OPERATION_KIND_{kind}", path=path, value=value)


ODD = [
    {},
    {"kind": ""},
    {"kind": "note"},
    {"kind": "note", "operations": []},
    {"kind": "note", "operations": [], "payload": b"{}"},
    {"kind": "step.begun", "operations": []},
    {"operations": []},
    {"operations": [operation(), operation("DELETE", "/b", b""), operation("APPEND", "/c")]},
    {"operations": [operation(), operation("ADD", "/b")]},
    {"operations": [operation("UNSPECIFIED")]},
    {"operations": [operation(path="a")]},
    {"operations": [operation(value=b"nan")]},
    {"operations": [operation(value=b'{"$payload":"%s"}' % (b"0a" * 32))]},
    {"operations": [operation(value=b'{"\\u0024payload":"%s"}' % (b"0a" * 32))]},
    {"operations": [operation(value=b'"%s"' % (b"v" * limits.MUTATION_BYTES))]},
    {"payload": b"{}"},
    {"cause": "c" * limits.CAUSE_BYTES},
    {"cause": "é" * (limits.CAUSE_BYTES // 2 + 1)},
    {"cause": "X\x02"},  # ends like an index
    {"trace_id": "t"},
    {"trace_id": "t" * (limits.TRACE_BYTES + 1)},
    {"schema_version": 2},
    {"reverts": 1},
    {"id": b"X\x02"},
    {"id": bytes(limits.MUTATION_ID_BYTES + 1)},
    {"payloads": [bytes(32)]},
    {"observed": common_pb2.Observed()},
    {"observed": {"logs": [{"agent": "b", "seq": 1}]}},
    {"append_index": 9},
    {"merged": {"branch": "b", "seq": 1, "hash": b"X\x02"}},
    {"takes_back": {"first": 1, "last": 2}},
    {"transaction_offset": 9},
]


def plain(number, **fields):
    return state_pb2.Mutation(**{"kind": "state", "operations": [operation(value=b"%d" % number)], **fields})


def with_one(odd, at):
    return [plain(number, **(odd if number == at else {})) for number in range(5)]


def stripped(raw):
    message = state_pb2.Mutation.FromString(raw)
    for name in ("observed", "append_index", "transaction_offset"):
        message.ClearField(name)
    return message.SerializeToString(deterministic=True)


def test_each_field_has_a_case_and_none_is_a_map():
    """A new field needs a case above. A map would need `deterministic` wherever a mutation is serialized."""
    assert {name for odd in ODD for name in odd} == set(state_pb2.Mutation.DESCRIPTOR.fields_by_name)
    left = [state_pb2.Mutation.DESCRIPTOR]
    for descriptor in left:
        assert not descriptor.GetOptions().map_entry
        left += [field.message_type for field in descriptor.fields if field.message_type]


@pytest.mark.parametrize("odd", ODD)
def test_mutations_together_are_as_each_alone(odd):
    for at, offset in [(0, 0), (2, 0), (4, 0), (2, 0x58)]:
        alone = with_one(odd, at)
        for index, message in enumerate(alone):
            message.append_index, message.transaction_offset = index, offset
        try:
            expected = tuple(map(validate_mutation, alone))
        except Invalid as error:
            refusal = (error.reason, error.message, {**error.metadata, "mutation": str(at)})
            with pytest.raises(Invalid) as caught:
                admit_mutations(with_one(odd, at), offset)
            assert (caught.value.reason, caught.value.message, caught.value.metadata) == refusal
            continue
        raws = [mutation.raw for mutation in expected]
        assert admit_mutations(with_one(odd, at), offset) == expected
        assert decode_mutations(raws) == tuple(map(decode_mutation, raws)) == expected
        assert [mutation.raw for mutation in without_observed(expected)] == [stripped(raw) for raw in raws]


def test_the_longest_plain_append_is_handled_together(monkeypatch):
    messages = [plain(number, cause="why") for number in range(limits.APPEND_MUTATIONS + 1)]
    with pytest.raises(Invalid, match="too many mutations"):
        admit_mutations(messages)
    monkeypatch.delattr(mutations, "validate_mutation")
    monkeypatch.delattr(mutations, "decode_mutation")
    admitted = admit_mutations(messages[:-1])
    raws = [mutation.raw for mutation in admitted]
    assert decode_mutations(raws) == admitted
    assert [mutation.raw for mutation in without_observed(admitted)] == [stripped(raw) for raw in raws]


@pytest.mark.parametrize(
    ("raw", "error"),
    [
        (state_pb2.Mutation(operations=[state_pb2.Operation(kind=99)]).SerializeToString(), UnsupportedFormat),
        (state_pb2.Mutation(operations=[operation(), state_pb2.Operation()]).SerializeToString(), UnsupportedFormat),
        (plain(1).SerializeToString()[:-1], Malformed),
        (plain(1, cause="ab").SerializeToString()[:-2], Malformed),  # would take the mark of its end for its cause
    ],
)
def test_a_mutation_that_cannot_be_decoded_is_found_among_others(raw, error):
    for at in range(5):
        with pytest.raises(error):
            decode_mutations([raw if number == at else plain(number).SerializeToString() for number in range(5)])
