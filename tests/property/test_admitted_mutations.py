"""Mutation validation against its individual checks: the fast paths change no result."""

from __future__ import annotations

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from tallystick.errors import Invalid
from tallystick.v1 import state_pb2
from tallystick_node.core import limits
from tallystick_node.core.json_values import Tokens, check_pointer, parse_json
from tallystick_node.core.payloads import find_payload_ids
from tallystick_node.encoding.mutations import decode_mutation, validate_mutation

VALUES = [
    b"1",
    b'"text"',
    b'"$payload"',
    b'[{"$payload":"%s"}]' % (b"0a" * 32),
    b'{"\\u0024payload":"%s"}' % (b"1b" * 32),
]
REFUSED_VALUES = [b"", b"nan", b"[" * 99 + b"]" * 99, b"18446744073709551616"]
PATHS = st.one_of(
    st.lists(st.sampled_from(["/", "a", "é", "~0", "~1", "~", "-"]), max_size=8).map("".join),
    st.builds(
        lambda token, count: token * count,
        st.sampled_from(["/", "/é", "/" + "é" * 9]),
        st.sampled_from([1, 10, 49, 50, 51, 99, 100, 101, 102]),
    ),
)
OPERATIONS = st.lists(st.tuples(PATHS, st.sampled_from(VALUES * 3 + REFUSED_VALUES)), min_size=1, max_size=3)


def tokens_of(operations: list[tuple[str, bytes]]) -> list[Tokens] | Invalid:
    tokens = []
    try:
        for path, value in operations:
            tokens.append(check_pointer(path))
            parse_json(value, depth_limit=limits.JSON_DEPTH - len(tokens[-1]))
    except Invalid as refused:
        return refused
    return tokens


@pytest.mark.slow
@given(OPERATIONS, st.sampled_from([[], [bytes(32)]]))
@example([("/" * limits.POINTER_TOKENS, b"1")], [])
@example([("/" * (limits.POINTER_TOKENS + 1), b"1")], [])
@example([("/" + "é" * (limits.POINTER_BYTES // 2), b"1")], [])
@example([("/a", b"1"), ("/b", VALUES[-1])], [bytes(32)])
@settings(max_examples=300, deadline=None)
def test_sets_are_admitted_as_their_parts_are(operations: list[tuple[str, bytes]], claimed: list[bytes]) -> None:
    message = state_pb2.Mutation(
        operations=[
            state_pb2.Operation(kind=state_pb2.OPERATION_KIND_SET, path=path, value=value) for path, value in operations
        ],
        payloads=claimed,
    )
    tokens = tokens_of(operations)
    if isinstance(tokens, Invalid):
        with pytest.raises(Invalid) as caught:
            validate_mutation(message)
        found = caught.value
        assert (found.reason, found.message, found.metadata) == (tokens.reason, tokens.message, tokens.metadata)
        return
    for _ in range(2):  # the second time paths come from memory
        admitted = validate_mutation(message)
        assert [each.tokens for each in admitted.operations] == tokens
        assert [each.value for each in admitted.operations] == [value for _, value in operations]
        assert admitted.payloads == find_payload_ids(*[value for _, value in operations])
        assert decode_mutation(admitted.raw) == admitted
