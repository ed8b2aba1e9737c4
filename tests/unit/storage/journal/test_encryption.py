"""Encrypted segments: their bytes, missing keys, journals with several keys, and conversion."""

from __future__ import annotations

import hmac
import itertools
import os
import random
import struct
import zlib
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from tallystick_node.storage.encryption.data_keys import DataKeys
from tallystick_node.storage.encryption.errors import KeyringMissingError, KeyUnavailableError
from tallystick_node.storage.errors import DiskFullError, JournalDamagedError
from tallystick_node.storage.files import RealFiles
from tallystick_node.storage.journal.conversion import convert_journal
from tallystick_node.storage.journal.journal import Journal
from tallystick_node.storage.journal.segment import peek_file_header
from tests.unit.storage.journal.fake_disks import (
    ONCE,
    FaultyFiles,
    MemoryFiles,
    PowerCut,
    content,
    fill,
    flush,
    new_data_keys,
)

pytestmark = ONCE

FOLDER = Path("/journal")
SECRET = b"planted in an entry"
OLD, NEW = new_data_keys(), new_data_keys()
BOTH = DataKeys((OLD.newest, NEW.newest))
WAYS = pytest.mark.parametrize(
    ("source", "target"), [(None, NEW), (OLD, None), (OLD, NEW)], ids=["encrypt", "decrypt", "another key"]
)


def write(files, data_keys, folder=FOLDER):
    """A void segment, a reset, a replaced entry, a vote, a torn tail and an unfinished segment. Returns the content."""
    journal = Journal.open(files, folder, segment_bytes=400, data_keys=data_keys)
    journal.append(1, 1, SECRET)
    flush(journal)
    journal.restart_at(10, 2)
    journal.write_flush(taken := journal.take_flush())
    journal.finish_flush(taken)
    journal.close()
    void = folder / files.list_names(folder)[0]
    void_data = files.read(void)
    journal = Journal.open(files, folder, segment_bytes=400, data_keys=data_keys)
    for term, index in enumerate([11, 12, 13, 14, 13, 14, 15], 3):
        journal.set_hard_state(term, "n1")
        journal.append(index, term, SECRET * 3)
        flush(journal)
    found = content(journal)
    journal.close()
    last = folder / files.list_names(folder)[-1]
    for path, data in (
        (void, void_data),
        (last, b"torn"),
        (folder / "journal-00000099-00000000000000000016.new", b"?"),
    ):
        file = files.open_append(path)
        file.write(data)
        file.fdatasync()
        file.close()
    files.sync_folder(folder)
    return found


def read(files, data_keys, folder=FOLDER):
    journal = Journal.open(files, folder, data_keys=data_keys)
    found = content(journal)
    journal.close()
    return found


def all_bytes(files):
    return {path: files.read(path) for path in files.paths()}


def key_ids(files):
    return [peek_file_header(files, path).data_key_id for path in files.paths()]


def id_of(data_keys):
    return data_keys and data_keys.newest.stored.key_id


def bodies(data):
    """Offset, kind and body of each record."""
    at = 40
    while at < len(data):
        length, kind = struct.unpack_from("<IB", data, at)
        yield at, kind, data[at + 16 : at + 16 + length]
        at += 24 + -(-length // 8) * 8


@pytest.fixture
def files():
    return MemoryFiles(random.Random(0))


def test_the_bytes_are_as_documented(files):
    journal = Journal.open(files, FOLDER, data_keys=OLD)
    journal.append(1, 5, b"hello")
    flush(journal)
    (data,) = all_bytes(files).values()
    magic, version, crc, sequence, salt = struct.unpack_from("<8sIIQ16s", data)
    assert (magic, version, sequence, salt[:8]) == (b"TLYJRNL\n", 3, 1, id_of(OLD))
    assert crc == zlib.crc32(struct.pack("<8sIIQ16s", magic, 3, 0, 1, salt))
    aes = AESGCM(hmac.digest(OLD.newest.key, b"tallystick journal\0" + salt, "sha256"))
    assert [
        (kind, aes.decrypt(body[:12], body[12:], data[:40] + struct.pack("<QB", at, kind)))
        for at, kind, body in bodies(data)
    ] == [(3, struct.pack("<QQ", 0, 0)), (2, struct.pack("<QB", 0, 2)), (1, struct.pack("<QQ", 1, 5) + b"hello")]


def test_no_nonce_is_used_again_at_the_place_of_a_torn_tail(files):
    nonces = []
    for _ in range(2):
        fill(Journal.open(files, FOLDER, data_keys=OLD), range(1, 301))
        ((path, data),) = all_bytes(files).items()
        entries = list(bodies(data))[2:]
        nonces += [body[:12] for _, _, body in entries]
        files.overwrite(path, data[: entries[0][0] + 20])
    assert len(set(nonces)) == 600


@pytest.mark.parametrize("change", ["a bit", "an earlier record"])
def test_a_changed_last_record_with_a_valid_crc_is_damage(files, change):
    journal = Journal.open(files, FOLDER, data_keys=OLD, cache_bytes=0)
    fill(journal, [1, 2], size_bytes=12)  # no padding
    ((path, data),) = all_bytes(files).items()
    (_, _, earlier), (at, _, last) = list(bodies(data))[2:]
    body = earlier if change == "an earlier record" else last[:30] + bytes([last[30] ^ 1]) + last[31:]
    crc = zlib.crc32(body, zlib.crc32(struct.pack("<Q", at), zlib.crc32(data[24:40])))
    files.overwrite(path, data[: at + 16] + body + struct.pack("<I", crc) + data[-4:])
    for use in (lambda: journal.entry(2), lambda: read(files, OLD)):
        with pytest.raises(JournalDamagedError, match="changed or moved"):
            use()


@pytest.mark.parametrize(("given", "error"), [(None, KeyUnavailableError), (NEW, KeyringMissingError)])
def test_without_its_key_nothing_changes(files, given, error):
    write(files, OLD)
    before = all_bytes(files)
    with pytest.raises(error):
        Journal.open(files, FOLDER, data_keys=given)
    with pytest.raises(error):
        convert_journal(files, FOLDER, given, target=given and given.newest)
    assert all_bytes(files) == before


def test_new_entries_get_the_newest_key_beside_segments_with_others(files):
    for index, data_keys in ((1, None), (3, OLD), (5, BOTH), (7, BOTH)):
        journal = Journal.open(files, FOLDER, data_keys=data_keys)
        fill(journal, [index, index + 1])
    assert key_ids(files) == [None, id_of(OLD), id_of(NEW)]
    assert read(files, BOTH) == content(journal)
    with pytest.raises(KeyringMissingError, match="journal-00000002"):
        read(files, NEW)


@pytest.mark.long(keep=4)
@pytest.mark.slow(keep=1)
@WAYS
@pytest.mark.parametrize("seed", range(4))
def test_a_conversion_with_a_power_cut_at_each_operation(source, target, seed):
    for steps in itertools.count():
        files = MemoryFiles(random.Random(1000 * seed + steps))
        before = write(files, source)
        files.steps_left = steps
        try:
            convert_journal(files, FOLDER, source, target=target and target.newest)
        except PowerCut:
            if seed:  # else only the process is killed
                files.crash()
            files.steps_left, is_done = None, False
            assert read(files.copy(), BOTH) == before
            convert_journal(files, FOLDER, source, target=target and target.newest)
        else:
            is_done = True
        files.crash()
        assert set(key_ids(files)) == {id_of(target)}
        assert any(SECRET in data for data in all_bytes(files).values()) == (target is None)
        assert read(files, target) == before
        if is_done:
            break
    assert steps > 15


@WAYS
def test_a_converted_journal_is_not_written_again_and_takes_entries(files, source, target):
    write(files, source)
    convert_journal(files, FOLDER, source, target=target and target.newest)
    converted = all_bytes(files)
    convert_journal(files, FOLDER, target, target=target and target.newest)
    assert all_bytes(files) == converted
    journal = Journal.open(files, FOLDER, data_keys=target)
    fill(journal, [16], term=20)
    assert files.paths() == list(converted)
    assert read(files, target) == content(journal)


def test_a_lost_sector_in_a_converted_segment_is_no_torn_tail(files):
    journal = Journal.open(files, FOLDER)
    fill(journal, [1, 2], size_bytes=2000)
    convert_journal(files, FOLDER, None, target=NEW.newest)
    files.damage(files.paths()[0], lambda held: held.__setitem__(slice(1024, 1536), bytes(512)))
    with pytest.raises(JournalDamagedError, match="synced before"):
        read(files, NEW)


def test_a_damaged_journal_is_not_converted(files):
    write(files, None)
    files.damage(files.paths()[2], lambda held: held.__setitem__(150, held[150] ^ 1))
    with pytest.raises(JournalDamagedError):
        convert_journal(files, FOLDER, None, target=NEW.newest)
    assert set(key_ids(files)) == {None}


def test_a_conversion_on_a_full_disk_leaves_no_file_and_continues_later(tmp_path):
    files = FaultyFiles()
    before = write(files, None, tmp_path)
    files.room_bytes = 900
    with pytest.raises(DiskFullError):
        convert_journal(files, tmp_path, None, target=NEW.newest)
    assert list(tmp_path.glob("*.new")) == []
    assert read(files, NEW, tmp_path) == before
    files.room_bytes = None
    convert_journal(files, tmp_path, None, target=NEW.newest)
    assert not any(SECRET in path.read_bytes() for path in tmp_path.iterdir())


def test_a_conversion_creates_no_journal(tmp_path):
    for folder in (tmp_path, tmp_path / "missing"):
        convert_journal(RealFiles(), folder, NEW, target=NEW.newest)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.root
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file to another user")
def test_segments_keep_their_owner_when_root_converts_them(tmp_path):
    write(RealFiles(), None, tmp_path)
    for path in tmp_path.iterdir():
        os.chown(path, 1234, 5678)
    convert_journal(RealFiles(), tmp_path, None, target=NEW.newest)
    assert {(path.stat().st_uid, path.stat().st_gid) for path in tmp_path.iterdir()} == {(1234, 5678)}
