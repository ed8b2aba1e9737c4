"""Bytes in JSON values, and names made of any text."""

from __future__ import annotations

import base64
import random

import orjson
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from tallystick import Invalid, pointer, quote, split_pointer, unquote
from tallystick._model.digests import digest_of
from tallystick._model.json import decode, encode
from tallystick._model.serialize import argument_json
from tallystick.history.diff import same
from tallystick_node.cli.json_input import read_json
from tallystick_node.cli.output import indented_json
from tallystick_node.core.checks import check_name

MARKS = st.sampled_from(["\ufdd0", "\ufdd0bytes:", "\ufdd0base64:", "\ufdd0text:", ""])
TEXTS = st.tuples(MARKS, MARKS, st.text(max_size=5) | st.just("aGk=")).map("".join)
BYTES = st.binary(max_size=20) | st.binary(max_size=5).map(lambda data: b"mostly plain ASCII text " + data)
VALUES = st.recursive(
    st.none() | st.integers(-5, 5) | TEXTS | BYTES,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXTS, inner, max_size=3),
    max_leaves=8,
)
ANY_TEXT = st.text(st.sampled_from("a0@-_/. é\ud83d\ude00😀") | st.characters(), max_size=30)


@pytest.mark.slow
@given(VALUES)
@example(bytes(range(256)))
@example(bytes(range(256)) + b"x" * 1000)
def test_values_come_back_as_they_were(value):
    assert same(decode(encode(value)), value)


@pytest.mark.long
@given(VALUES)
def test_an_older_client_and_an_editor_keep_bytes(value):
    assert same(decode(orjson.dumps(orjson.loads(encode(value)))), value)
    assert same(read_json(indented_json(value).encode(), "state"), value)


def test_the_stored_form_stays():
    assert orjson.loads(encode([b"a\x00\n\xe9\x80 plain text", b"\x00\xff", "\ufdd0bytes:"])) == [
        "\ufdd0bytes:a\u0100\n\xe9\u0180 plain text",
        "\ufdd0base64:AP8=",
        "\ufdd0text:\ufdd0bytes:",
    ]


@pytest.mark.parametrize("text", ["\ufdd0base64:not base64", "\ufdd0bytes:漢", "\ufdd0other"])
def test_a_marked_string_of_an_older_client_that_is_no_bytes_stays_a_string(text):
    assert decode(orjson.dumps([text])) == [text]


def test_bytes_cost_at_most_their_base64_and_serialized_text_little_more_than_its_size():
    noise, message = random.Random(1).randbytes(3000), b"\x82\xa4role\xa4user\xa7content\xda\x01\x2c" + b"word " * 60
    assert len(encode(noise)) == len(base64.b64encode(noise)) + 12
    assert len(encode(message)) < 1.06 * len(message)


def test_bytes_in_utf_8_name_the_same_call_of_a_step_as_their_text():
    assert digest_of(argument_json({"a": [b"x", {b"b", b"a"}]})) == digest_of({"a": ["x", ["a", "b"]]})
    assert digest_of(argument_json(b"\xff")) != digest_of(argument_json(b"\xfe"))


@pytest.mark.slow
@given(ANY_TEXT)
@example("")
@example("0@-")
def test_any_text_has_a_name_that_gives_it_back(text):
    name = quote(text, max_chars=1000)
    check_name("name", name[:200])
    assert "/" not in name
    assert unquote(name) == text


@given(ANY_TEXT.filter(bool), ANY_TEXT)
def test_names_keep_prefixes(start, rest):
    assert quote(start + rest, max_chars=1000).startswith(quote(start, max_chars=1000))


@pytest.mark.parametrize("start", ["x" * 200, "é" * 100, "/" * 5000])
def test_long_texts_get_different_names_that_keep_their_start(start):
    one, other = quote(start + "a"), quote(start + "b")
    check_name("name", one)
    assert one != other
    assert one.startswith(quote(start[:10]))
    with pytest.raises(Invalid, match="was cut"):
        unquote(one)


def test_a_name_of_the_greatest_length_is_not_cut():
    assert quote("x" * 200) == "x" * 200
    assert len(quote("x" * 38, max_chars=37)) == 37
    with pytest.raises(Invalid, match="at least 37"):
        quote("x", max_chars=36)


@pytest.mark.parametrize("name", ["a/b", "a@4", "a@FF", "a@61", "0@-a"])
def test_other_names_are_not_unquoted(name):
    with pytest.raises(Invalid, match="not made by"):
        unquote(name)


@given(st.lists(st.text("a/~01", max_size=4), max_size=3))
def test_a_pointer_gives_its_keys_back(keys):
    assert split_pointer(pointer(*keys)) == keys
