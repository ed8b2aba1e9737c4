"""Files that open without a keyring."""

from __future__ import annotations

import io
import os

import pytest

from tallystick_node.storage.encryption.encrypted_file import (
    PIECE_BYTES,
    EncryptedFileDamagedError,
    Encryptor,
    decrypt,
    encrypt,
)
from tallystick_node.storage.encryption.errors import WrongKeyError
from tallystick_node.storage.encryption.master_keys import LocalKey
from tallystick_node.storage.errors import UnknownFormatError

STORED_PIECE = PIECE_BYTES + 28


def opened(data, master, source=io.BytesIO):
    return decrypt(source(data), lambda key: key.open([master], "file"), "file")


class Pipe(io.BytesIO):
    def read(self, size=-1):
        return super().read(min(size, 1000))


@pytest.mark.parametrize("size", [0, 1, PIECE_BYTES - 1, PIECE_BYTES, PIECE_BYTES + 1, 3 * PIECE_BYTES])
def test_content_comes_back_whatever_its_size_and_parts(master, data_keys, size):
    content, encryptor = os.urandom(size), Encryptor(data_keys.newest)
    data = b"".join(encryptor.update(content[at : at + 7001]) for at in range(0, size, 7001)) + encryptor.finish()
    assert opened(data, master, Pipe).read() == content


def test_each_changed_byte_is_damage_and_never_a_wrong_key(master, data_keys):
    data = encrypt(b"planted text", data_keys.newest)
    assert b"planted" not in data
    for at in range(len(data)):
        with pytest.raises((EncryptedFileDamagedError, UnknownFormatError)):
            opened(data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :], master).read()
    with pytest.raises(WrongKeyError):
        opened(data, LocalKey(bytes(32)))


def test_pieces_cannot_be_moved_left_out_or_added(master, data_keys):
    content = bytes(2 * PIECE_BYTES + 5)
    data, other = encrypt(content, data_keys.newest), encrypt(content, data_keys.newest)
    start = len(data) - 2 * STORED_PIECE - 33
    head, first, second, last = data[:start], data[start:][:STORED_PIECE], data[:-33][-STORED_PIECE:], data[-33:]
    assert opened(head + first + second + last, master).read() == content
    for changed in (second + first + last, first + second, first + last, data[start:] + b"x", other[start:], b""):
        stream = opened(head + changed, master)
        for _ in range(2):
            with pytest.raises(EncryptedFileDamagedError):
                stream.read()
