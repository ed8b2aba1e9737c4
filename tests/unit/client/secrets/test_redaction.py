"""Redaction of values, and the way back for results of steps."""

from __future__ import annotations

import json
import time
from urllib.parse import quote

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from hypothesis import given, settings
from hypothesis import strategies as st

from tallystick import Invalid, Mutation, Operation, OperationKind, ops
from tallystick._model.json import decode, encode
from tallystick.runs.serialization.large_results import LargeResults
from tallystick.secrets import Env
from tallystick.secrets.guard import Guard
from tallystick.secrets.limits import REMEMBERED
from tallystick.secrets.redaction import Redaction
from tallystick_node.access.tokens import make_token

VALUE = "pa\"ss'\\wörd/with space-0123456789"
MARK = "{{secret:env:KEY}}"
AWS_ID = "AKIA" + "IOSFODNN7EXAMPLE"
PEM = (
    ec.generate_private_key(ec.SECP256R1())
    .private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    .decode()
)


def redaction(value=VALUE, reference="env:KEY", *, kinds=True):
    made = Redaction(kinds=kinds)
    made.remember(reference, value)
    return made


@pytest.mark.parametrize(
    ("value", "stored"),
    [
        (VALUE, {"$secret": "env:KEY"}),
        ([f"a{VALUE}{VALUE}b"], [f"a{MARK}{MARK}b"]),
        ({VALUE: 1}, {MARK: 1}),
        (f"x={VALUE}".encode(), f"x={MARK}".encode()),
        (json.dumps([VALUE]), '["{{secret:env:KEY|ascii}}"]'),
        (json.dumps([VALUE], ensure_ascii=False), '["{{secret:env:KEY|json}}"]'),
        (str(KeyError(VALUE)), "'{{secret:env:KEY|repr}}'"),
        (f"?key={quote(VALUE, safe='')}", "?key={{secret:env:KEY|url}}"),
        (PEM, {"$redacted": "private-key"}),
        (f"before\n{PEM}after", "before\n{{redacted:private-key}}\nafter"),
        (json.dumps({"key": PEM}), '{"key": "{{redacted:private-key}}\\n"}'),
        (f"{PEM[:130]} [cut] and more", "{{redacted:private-key}} [cut] and more"),
        (f"id={AWS_ID};", "id={{redacted:aws-key-id}};"),
        (b"\xff" * 40 + AWS_ID.encode(), b"\xff" * 40 + b"*" * 20),
    ],
    ids=range(14),
)
def test_a_secret_is_replaced_once(value, stored):
    made = redaction()
    assert made.value(value) == decode(made.json(encode(value))) == stored
    assert made.value(stored) == stored


def test_a_token_of_the_nodes_is_recognized():
    token = make_token("ann").text
    assert redaction().value([token, f"Bearer {token}"]) == [
        {"$redacted": "tallystick-token"},
        "Bearer {{redacted:tallystick-token}}",
    ]


def test_other_text_stays_as_it_is():
    text = encode([PEM.replace("PRIVATE", "PUBLIC"), "-----BEGIN PRIVATE KEY----- starts one", AWS_ID + "X", "1234567"])
    assert redaction("1234567").json(text) is text
    assert redaction(kinds=False).value([PEM, AWS_ID]) == [PEM, AWS_ID]


def test_binary_data_keeps_its_length():
    data = b"\x91\xd9\x22" + VALUE.encode() + b"\x01"
    assert redaction().value(data) == b"\x91\xd9\x22{{secret:env:KEY".ljust(len(data) - 3) + b"}}\x01"


def test_the_longer_of_two_secrets_counts_and_a_resolved_key_keeps_its_reference():
    made = redaction("12345678")
    made.remember("env:LONG", "12345678-and-more")
    made.remember("env:PEM", PEM)
    assert made.value(["12345678-and-more", PEM, PEM.strip()]) == [
        {"$secret": "env:LONG"},
        {"$secret": "env:PEM"},
        "{{secret:env:PEM|stripped}}",
    ]


def test_a_value_that_is_a_part_of_its_reference_does_not_damage_it():
    made = redaction("password", "vault:kv/db#password")
    once = made.value(["password", "a password"])
    assert made.value(once) == once == [{"$secret": "vault:kv/db#password"}, "a {{secret:vault:kv/db#password}}"]


def test_keys_of_one_kind_stay_different():
    assert sorted(redaction().value({AWS_ID: 1, AWS_ID[:-1] + "2": 2}).values()) == [1, 2]


def test_json_text_with_other_escapes_is_searched_too():
    assert decode(redaction().json(json.dumps(VALUE).encode())) == {"$secret": "env:KEY"}


def test_the_values_that_were_resolved_last_are_remembered():
    made = redaction()
    made.remember("env:OLD", "an old value")
    for number in range(REMEMBERED - 1):
        made.remember("env:OTHER", f"value-{number:04}")
        made.remember("env:SAME", VALUE)
    assert made.value([VALUE, "an old value"]) == [{"$secret": "env:KEY"}, "an old value"]


@pytest.mark.parametrize(
    ("start", "repeated"),
    [
        ("", "-----BEGIN PRIVATE KEY-----"),
        ("", "-----BEGIN PRIVATE KEY-----\n" + "A" * 20),
        *(("-----BEGIN PRIVATE KEY-----", each) for each in ("\\", " ", "A", "-", "\\n")),
        ("", "{{secret:a:"),
        ("{{secret:a:b", " "),
        ("{{secret", "!"),
    ],
)
def test_a_long_text_that_almost_matches_ends(start, repeated):
    """A pattern that backtracks would need hours."""
    text = start + repeated * (300_000 // len(repeated))
    assert redaction().text(f"{text}!{VALUE}").endswith(MARK)


@pytest.fixture(scope="module")
def guard():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("KEY", VALUE)
        made = Guard([Env("KEY")], kinds=False, clock=time.monotonic, timeout_s=30)
        made.redaction.remember("env:KEY", VALUE)
        yield made
        made.fetcher.close()


PARTS = [
    VALUE,
    json.dumps(VALUE),
    MARK,
    "{{secret!:env:KEY}}",
    "{{secret",
    "$secret",
    "!",
    "\\u0073ecret",
    '"',
    "env:KEY",
    "{",
    "\ufdd0",
]
TEXTS = st.lists(st.sampled_from(PARTS), max_size=3).map("".join)
VALUES = st.recursive(
    TEXTS | TEXTS.map(str.encode) | TEXTS.map(lambda text: b"\xff" + text.encode()) | st.none(),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(TEXTS, inner, max_size=2),
    max_leaves=4,
)


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(result=VALUES)
async def test_a_result_comes_back_as_it_was_with_its_own_references_unresolved(guard, result):
    with_sources, without = LargeResults(None, guard), LargeResults(None)
    stored = with_sources.text(result)
    assert "0123456789" not in repr(stored)
    assert await with_sources.restored(stored) == result
    for reader in (with_sources, without):
        assert await reader.restored(without.text(result)) == result


def test_operations_that_are_not_valid_are_refused_as_without_redaction(guard):
    with pytest.raises(Invalid, match="not an operation but a str"):
        guard.mutations([Mutation.of("text")])
    with pytest.raises(Invalid, match="not a mutation"):
        guard.mutations([ops.set("/a", 1)])
    with pytest.raises(Invalid, match="not JSON"):
        guard.mutations([Mutation.of(Operation(OperationKind.SET, "/a", encode(VALUE)[:-1]))])
