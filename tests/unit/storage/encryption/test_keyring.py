"""Master keys, the recovery key and the keyring."""

from __future__ import annotations

import base64
import json
import os
import stat
from datetime import UTC, datetime, timedelta

import pytest

from tallystick_node.storage.encryption.errors import KeyringMissingError, KeysError, KeyUnavailableError, WrongKeyError
from tallystick_node.storage.encryption.keyring import Keyring, read_keyring, write_keyring
from tallystick_node.storage.encryption.master_keys import LocalKey, open_master_key
from tallystick_node.storage.encryption.recovery_key import read_private_half, read_public_half
from tallystick_node.storage.errors import UnknownFormatError
from tallystick_node.storage.files import RealFiles

NOW = datetime(2026, 1, 1, tzinfo=UTC)
FILES = RealFiles()
KEY = bytes([251, 255, 254, *range(29)])
TEXT = base64.b64encode(KEY).decode()


@pytest.fixture
def path(tmp_path):
    return tmp_path / "keyring.json"


def written(path, masters):
    keyring = Keyring.new(masters, NOW)
    write_keyring(FILES, path, keyring)
    return keyring


@pytest.mark.parametrize(
    "content",
    [
        KEY,
        f"{TEXT}\r\n".encode("utf-8-sig"),
        f'"{TEXT}"\n'.encode("utf-16"),
        base64.urlsafe_b64encode(KEY).rstrip(b"="),
        KEY.hex().upper().encode() + b"\n",
    ],
    ids=["raw", "bom", "utf-16", "url-safe", "hex"],
)
def test_a_key_is_the_same_however_it_was_saved(tmp_path, content):
    (tmp_path / "key").write_bytes(content)
    assert open_master_key(f"FILE:{tmp_path / 'key'}").name == open_master_key("env:K", {"K": TEXT}).name


@pytest.mark.parametrize("setting", [TEXT, f"env:{TEXT}", "env:SHORT", "env:WORDS"])
def test_errors_do_not_show_what_may_be_a_key(setting):
    with pytest.raises((ValueError, KeyUnavailableError)) as error:
        open_master_key(setting, {"SHORT": TEXT[:24], "WORDS": "correct horse battery staple okay"})
    assert TEXT[:24] not in str(error.value)
    assert "horse" not in str(error.value)


@pytest.mark.slow
def test_the_master_key_and_the_recovery_key_each_open_it(path, master, recovery_files):
    private, public = recovery_files
    keyring = written(path, [master, read_public_half(public)])
    assert read_keyring(FILES, path).open([master]) == keyring
    assert read_keyring(FILES, path).open([read_private_half(private)]) == keyring
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    secret = keyring.data_keys.newest.key
    for form in (secret.hex(), base64.b64encode(secret).decode(), repr(secret)):
        assert form not in path.read_text() + repr(keyring)


def test_other_keys_and_no_key_are_told_apart(path, master, recovery_files):
    written(path, [master])
    with pytest.raises(WrongKeyError, match=f"needs {master.name}, but got {LocalKey(KEY).name}"):
        read_keyring(FILES, path).open([LocalKey(KEY)])
    with pytest.raises(KeyUnavailableError, match="no key is given"):
        read_keyring(FILES, path).open([])
    with pytest.raises(KeyUnavailableError, match="private half"):
        read_public_half(recovery_files[0])


def test_a_new_master_key_replaces_the_old_one_and_files_keep_their_keys(path, master):
    file_key = written(path, [master]).data_keys.newest.file_key("journal")
    new = LocalKey(os.urandom(32))
    write_keyring(FILES, path, read_keyring(FILES, path).open([new, master]).renewed([new], NOW))
    assert read_keyring(FILES, path).open([new]).data_keys.file_key("journal", file_key.salt, "f") == file_key
    with pytest.raises(WrongKeyError):
        read_keyring(FILES, path).open([master])
    old = path.with_name("keyring.json.old")
    write_keyring(FILES, path, read_keyring(FILES, old).open([master]), keep_old=False)
    assert not old.exists()


def test_a_data_key_gets_a_successor_after_90_days(master):
    keyring = Keyring.new([master], NOW)
    assert keyring.renewed([master], NOW + timedelta(days=90)) == keyring
    first, second = keyring.renewed([master], NOW + timedelta(days=91)).data_keys.keys
    assert first == keyring.data_keys.newest
    assert second.key != first.key


def test_files_have_different_keys_and_a_foreign_file_is_refused(data_keys):
    one, other = data_keys.newest.file_key("database"), data_keys.newest.file_key("database")
    assert len({one.key, other.key, data_keys.file_key("journal", one.salt, "f").key, data_keys.newest.key}) == 4
    with pytest.raises(KeyringMissingError, match=r"state\.db needs the data key 0000"):
        data_keys.file_key("database", bytes(16), "state.db")


def test_a_master_key_that_cannot_unwrap_is_refused_before_use(recovery_files):
    with pytest.raises(KeyUnavailableError):
        Keyring.new([read_public_half(recovery_files[1])], NOW)


@pytest.mark.slow
def test_a_changed_keyring_never_gives_another_key(path, master):
    key, good = written(path, [master]).data_keys.newest, path.read_bytes()
    for at in range(len(good)):
        path.write_bytes(good[:at] + bytes([good[at] ^ 1]) + good[at + 1 :])
        try:
            found = read_keyring(FILES, path).open([master]).data_keys.newest
        except KeysError, UnknownFormatError:
            continue
        assert (found.key, found.stored.key_id) == (key.key, key.stored.key_id)


def test_a_key_that_is_wrapped_correctly_but_is_another_fails_its_proof(path, master):
    written(path, [master])
    stored = json.loads(path.read_text())
    stored["data_keys"][0]["wrapped"][0]["blob"] = base64.b64encode(master.wrap(KEY)).decode()
    path.write_text(json.dumps(stored))
    with pytest.raises(WrongKeyError):
        read_keyring(FILES, path).open([master])
