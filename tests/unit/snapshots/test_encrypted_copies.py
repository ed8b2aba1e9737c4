"""Encrypted copies of the state: to whom they are sent, and their conversion before they are staged."""

from __future__ import annotations

import os
import sys
from contextlib import closing

import pytest

from tallystick._generated.peer_pb2 import SnapshotHead, SnapshotPart
from tallystick_node.peers.counters import Refusal
from tallystick_node.peers.grpc_setup import peer_credentials
from tallystick_node.peers.identity import certificate_name
from tallystick_node.snapshots.download import SnapshotError
from tallystick_node.snapshots.parts import BadPartError, PartDecoder
from tallystick_node.snapshots.source import SnapshotCopies
from tallystick_node.storage.encryption.data_keys import FileKey
from tallystick_node.storage.encryption.databases import database_key, encrypted_databases
from tallystick_node.storage.errors import StorageError
from tallystick_node.storage.state.install import INCOMING_PREFIX, NEXT_NAME, stage, staged
from tests.cluster.harness.planted import contains, files_with, new_secret
from tests.unit.peers.helpers import Authority, serving
from tests.unit.snapshots.crashing_disk import NEW_INDEX, NEW_TERM, make_state
from tests.unit.snapshots.helpers import INDEX, FolderSource, fetch
from tests.unit.storage.journal.fake_disks import new_data_keys

KEY = FileKey(os.urandom(16), os.urandom(32))
SECRET = new_secret()


@pytest.fixture(scope="module")
def shows():
    authority = Authority()
    return {name: peer_credentials(authority.pem, *authority.issue(certificate_name(name))) for name in "ab"}


async def download(sender, sender_keys, target, shows):
    """Fetch a real state over TLS. Also return the key of the sender's own database."""
    sender.mkdir()
    with (
        encrypted_databases(sender, sender_keys),
        closing(make_state(sender / "state.db", NEW_INDEX, term=NEW_TERM, text=SECRET, members=b"m")) as database,
    ):
        copies = SnapshotCopies(sender, database, pytest.fail)
        async with serving("b", credentials=shows["b"], source=copies) as b:
            fetched = await fetch(b.endpoint, target, credentials=shows["a"], reach_index=NEW_INDEX)
        return fetched, database_key(database.path) if sender_keys else None


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("receiver_encrypts", [False, True])
@pytest.mark.parametrize("sender_encrypts", [False, True])
async def test_a_copy_gets_the_key_of_its_receiver(tmp_path, shows, sender_encrypts, receiver_encrypts):
    folder = tmp_path / "a"
    folder.mkdir()
    incoming = folder / f"{INCOMING_PREFIX}1"
    with encrypted_databases(folder, new_data_keys() if receiver_encrypts else None):
        fetched, own = await download(tmp_path / "b", new_data_keys() if sender_encrypts else None, incoming, shows)
        assert bool(files_with(SECRET, folder)) != sender_encrypts
        if sender_encrypts:
            assert fetched.key.key != own.key
            assert repr(fetched.key.key) not in repr(fetched)
        stage(folder, incoming, key=fetched.key)
        assert staged(folder).index == NEW_INDEX
    assert [path.name for path in folder.iterdir()] == [NEXT_NAME]
    assert bool(files_with(SECRET, folder)) != receiver_encrypts


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("wrong", ["key", "salt", "none", "page"])
async def test_a_copy_that_its_key_does_not_open_is_not_staged(tmp_path, shows, wrong):
    incoming = tmp_path / f"{INCOMING_PREFIX}1"
    right = (await download(tmp_path / "b", new_data_keys(), incoming, shows))[0].key
    key = {"key": FileKey(right.salt, KEY.key), "salt": FileKey(KEY.salt, right.key), "none": None, "page": right}
    if wrong == "page":
        data = bytearray(incoming.read_bytes())
        data[5000] ^= 1
        incoming.write_bytes(data)
    with pytest.raises(StorageError) as refused:
        stage(tmp_path, incoming, key=key[wrong])
    assert not any(contains(str(refused.value), each.key) for each in (right, KEY))
    assert sorted(path.name for path in tmp_path.iterdir()) == ["b", incoming.name]


@pytest.mark.parametrize("lacks", ["sqlcipher3", "TLS", "TLS, and asks nevertheless"])
async def test_no_copy_is_made_for_a_peer_that_must_not_get_the_key(tmp_path, shows, monkeypatch, lacks):
    """Without sqlcipher3 the request is that of an older version."""
    source = FolderSource(tmp_path, b"encrypted", key=KEY)
    if lacks == "sqlcipher3":
        monkeypatch.setitem(sys.modules, "sqlcipher3", None)
    else:
        shows = dict.fromkeys("ab")
    if lacks == "TLS, and asks nevertheless":
        monkeypatch.setattr(
            "tallystick_node.snapshots.download.SnapshotRequest.SerializeToString", lambda _: b"\x10\x01"
        )
    async with serving("b", credentials=shows["b"], source=source) as b:
        with pytest.raises(SnapshotError, match=r"needs TLS.*\[encryption\]") as refused:
            await fetch(b.endpoint, tmp_path / "fetched", credentials=shows["a"])
    assert refused.value.refusal is Refusal.OTHER_VERSION
    assert source.asked == []
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("fields", "reads_encrypted", "will_encrypt", "max_bytes", "problem"),
    [
        ({"key": KEY.key, "salt": KEY.salt}, False, False, 200, "a plain one was requested"),
        ({"key": KEY.key}, True, False, 200, "key is incomplete"),
        ({"salt": KEY.salt}, True, False, 200, "key is incomplete"),
        ({"key": KEY.key, "salt": KEY.salt}, True, False, 199, "to be converted"),
        ({}, True, True, 199, "to be converted"),
    ],
    ids=["not requested", "no salt", "no key", "no space to decrypt", "no space to encrypt"],
)
def test_a_head_is_refused(fields, reads_encrypted, will_encrypt, max_bytes, problem):
    decoder = PartDecoder(INDEX, max_bytes, reads_encrypted=reads_encrypted, will_encrypt=will_encrypt)
    with pytest.raises(BadPartError, match=problem):
        decoder.take(SnapshotPart(head=SnapshotHead(index=INDEX, size_bytes=100, **fields)).SerializeToString())
