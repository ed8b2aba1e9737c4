"""A key that a person has typed keeps working, with a warning."""

from __future__ import annotations

import base64
from random import Random

import pytest

from tallystick._common.encryption.keys import looks_like_password
from tallystick._common.encryption.store_keys import store_keys_of
from tallystick_node.storage.encryption.master_keys import open_master_key

SENTENCE = b"please change this key later on!"


@pytest.mark.parametrize(
    "typed",
    [
        SENTENCE,
        SENTENCE[:-1] + b"\n",
        "bitte später ändern, danke sehr".encode()[:32],
        base64.b64encode(SENTENCE),
        SENTENCE.hex().encode(),
        b"The quick brown fox jumps over the lazy dog once more",
    ],
)
def test_a_typed_key_works_with_a_warning(typed, tmp_path, caplog):
    (tmp_path / "key").write_bytes(typed)
    key = open_master_key(f"file:{tmp_path / 'key'}")
    assert key.unwrap(key.wrap(b"x" * 32)) == b"x" * 32
    assert store_keys_of(typed).key is not None
    assert caplog.text.count("looks like a password") == 2 and "please" not in caplog.text


def test_random_keys_get_no_warning():
    rng = Random(1)
    for key in (rng.randbytes(32) for _ in range(2000)):
        forms = (key, base64.b64encode(key) + b"\n", base64.urlsafe_b64encode(key).decode(), key.hex(), key.hex(" "))
        assert not any(map(looks_like_password, forms))
