"""Folders and buckets of backups: names, the newest one, and which are old enough to be removed."""

from __future__ import annotations

import base64
import hashlib
import os
from collections.abc import Iterator
from copy import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import boto3
import pytest
from moto.server import ThreadedMotoServer

from tallystick_node.backups.file import BackupInfo, write_backup
from tallystick_node.backups.repository import BackupBucket, BackupFolder, BackupName, BackupRepository, download
from tallystick_node.config.parsers import read_s3_location
from tallystick_node.config.values import S3Location
from tallystick_node.storage.errors import StorageError

BUCKET = "backups-of-this-file"  # servers in one process have the same buckets
DAY_S = 86400


@pytest.fixture(scope="module")
def store() -> Iterator[str]:
    server = ThreadedMotoServer(ip_address="127.0.0.1", port=0)
    server.start()
    host, port = server.get_host_and_port()
    yield f"http://{host}:{port}"
    server.stop()


@pytest.fixture(autouse=True)
def _credentials(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "testing")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "testing")
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_CONFIG_FILE", "/dev/null")


@pytest.fixture(params=["folder", "bucket"])
def repository(request: pytest.FixtureRequest, store: str, tmp_path: Path) -> BackupRepository:
    """An empty repository of each kind."""
    if request.param == "folder":
        (tmp_path / "backups").mkdir()
        return BackupFolder(tmp_path / "backups")
    boto3.client("s3", endpoint_url=store, region_name="us-east-1").create_bucket(Bucket=BUCKET)
    return BackupBucket(S3Location(BUCKET, request.node.name, store, "us-east-1"))


def name(day: int, cluster_id: str = "prod") -> BackupName:
    return BackupName(datetime(2026, 1, day, 12, tzinfo=UTC), cluster_id)


def info_of(backup: BackupName, **changes: Any) -> BackupInfo:
    """Describes a cluster that grows by ten positions a day."""
    unix_ms = int(backup.time.timestamp() * 1000)
    info = BackupInfo(backup.cluster_id, "a", 1, 10 * backup.time.day, unix_ms, "0.5.0", ("a",), origin="first")
    return replace(info, **changes)


def add(repository: BackupRepository, tmp_path: Path, *names: BackupName, **changes: Any) -> None:
    for each in names:
        (tmp_path / "made").write_bytes(b"".join(write_backup(info_of(each, **changes), {})))
        repository.add(tmp_path / "made", each)


def test_names_have_the_cluster_and_the_time_of_the_backup() -> None:
    info = BackupInfo("prod-2", "b", 7, 3, 1_769_860_800_999, "0.1.0", ("a",))
    assert str(BackupName.of(info)) == "prod-2-20260131T120000Z.tar"
    assert BackupName.parse("prod-2-20260131T120000Z.tar") == BackupName.of(info)
    others = ("prod.tar", "prod-20260131T120000Z.tar.partial", "prod-20261331T120000Z.tar", "-20260131T120000Z.tar")
    assert [BackupName.parse(other) for other in others] == [None] * 4


@pytest.mark.slow
def test_only_backups_of_the_cluster_that_are_older_are_removed(repository: BackupRepository, tmp_path: Path) -> None:
    others = [name(1, "prod-2"), name(1, "staging-prod")]
    add(repository, tmp_path, *others, name(1), name(2), name(3), name(9))
    newest = name(10)
    add(repository, tmp_path, newest)
    assert repository.remove_older(info_of(newest), 8 * DAY_S) == ([repository.location(name(1))], [])
    assert repository.names() == sorted([*others, name(2), name(3), name(9), newest])
    assert repository.remove_older(info_of(newest), DAY_S) == ([repository.location(name(day)) for day in (2, 3)], [])
    assert repository.remove_older(info_of(newest), 1) == ([repository.location(name(9))], [])
    assert repository.names() == [*others, newest]


@pytest.mark.slow
@pytest.mark.parametrize("changes", [{"position": 3}, {"origin": "second"}, {"origin": ""}, {"group": 2}], ids=str)
def test_a_backup_with_data_that_the_newest_lacks_is_neither_removed_nor_passed_over(
    repository: BackupRepository, tmp_path: Path, changes: dict[str, Any]
) -> None:
    add(repository, tmp_path, name(1))
    add(repository, tmp_path, name(9), **changes)
    removed, kept = repository.remove_older(info_of(name(9), **changes), DAY_S)
    assert (removed, len(kept), repository.names()) == ([], 1, [name(1), name(9)])
    with pytest.raises(StorageError, match=str(name(1))):
        repository.newest()


@pytest.mark.parametrize(
    ("old", "new", "supersedes"),
    [
        ({}, {}, True),
        ({}, {"cluster_id": "other"}, False),
        ({}, {"documents_origin": "second"}, False),
        ({}, {"documents_origin": "second", "members": ("a", "b")}, False),
        ({}, {"documents_origin": "second", "members": ("b",), "node_id": "b"}, True),
        ({"members": ("a", "b")}, {"documents_origin": "second", "members": ("a", "b")}, True),
        ({"members": ("a", "b")}, {"documents_origin": "", "members": ("a", "b")}, False),
        ({"documents_origin": ""}, {}, True),
    ],
    ids=str,
)
def test_only_a_backup_of_the_same_store_with_its_documents_supersedes_another(
    old: dict[str, Any], new: dict[str, Any], supersedes: bool
) -> None:
    info = info_of(name(1), documents_origin="first")
    assert replace(info, **new).supersedes(replace(info, **old)) is supersedes


@pytest.mark.slow
def test_an_unreadable_backup_stays_and_one_without_an_origin_goes(
    repository: BackupRepository, tmp_path: Path
) -> None:
    (tmp_path / "made").write_text("no archive")
    repository.add(tmp_path / "made", name(1))
    add(repository, tmp_path, name(2), origin="")
    add(repository, tmp_path, name(9))
    assert repository.newest() == name(9)
    removed, kept = repository.remove_older(info_of(name(9)), DAY_S)
    assert (removed, len(kept), repository.names()) == ([repository.location(name(2))], 1, [name(1), name(9)])


@pytest.mark.slow
def test_the_newest_backup_of_one_cluster_is_found(repository: BackupRepository, tmp_path: Path) -> None:
    with pytest.raises(StorageError, match="no backups"):
        repository.newest()
    add(repository, tmp_path, name(3), name(9), name(2))
    assert repository.newest() == name(9)
    add(repository, tmp_path, name(1, "staging"))
    with pytest.raises(StorageError, match=r"staging-20260101T120000Z\.tar.*prod-20260109T120000Z\.tar"):
        repository.newest()


@pytest.mark.slow
def test_the_location_in_a_bucket_is_enough_to_read_a_backup(store: str, tmp_path: Path) -> None:
    location = S3Location(BUCKET, "", store, "us-east-1")
    boto3.client("s3", endpoint_url=store, region_name="us-east-1").create_bucket(Bucket=BUCKET)
    bucket = BackupBucket(location)
    add(bucket, tmp_path, name(1))
    found = read_s3_location(bucket.location(name(1)))
    assert (found.prefix, found.endpoint, found.region) == ("prod-20260101T120000Z.tar", store, "us-east-1")
    download(found, tmp_path / "copy")
    assert (tmp_path / "copy").read_bytes() == b"".join(write_backup(info_of(name(1)), {}))


@pytest.mark.long(keep=1)
@pytest.mark.slow
def test_a_bucket_that_does_not_exist_is_named(store: str, repository: BackupRepository, tmp_path: Path) -> None:
    missing = BackupBucket(S3Location("nowhere", "x", store, "us-east-1"))
    with pytest.raises(StorageError, match=r"cannot list s3://nowhere/x\?endpoint=.*NoSuchBucket"):
        missing.names()
    with pytest.raises(StorageError, match=r"cannot write s3://nowhere/x/prod-.*NoSuchBucket"):
        add(missing, tmp_path, name(1))
    with pytest.raises(StorageError, match="cannot read"):
        download(S3Location("nowhere", "x.tar", store, "us-east-1"), tmp_path / "copy")


@pytest.mark.long(keep=1)
@pytest.mark.slow
@pytest.mark.parametrize(("size_mib", "uploads"), [(1, 1), (9, 2)])
@pytest.mark.parametrize("calculation", ["", "when_supported"])
def test_each_upload_has_the_checksum_that_object_lock_demands(
    store: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size_mib: int, uploads: int, calculation: str
) -> None:
    if calculation:
        monkeypatch.setenv("AWS_REQUEST_CHECKSUM_CALCULATION", calculation)
    boto3.client("s3", endpoint_url=store, region_name="us-east-1").create_bucket(Bucket=BUCKET)
    bucket, sent = BackupBucket(S3Location(BUCKET, "locked", store, "us-east-1")), []
    bucket._client.meta.events.register("before-send.s3", lambda request, **_: sent.append(request))
    data, part_bytes = os.urandom(size_mib << 20), 8 << 20
    (tmp_path / "made").write_bytes(data)
    bucket.add(tmp_path / "made", name(1))
    puts = [each.headers for each in sent if each.method == "PUT"]
    parts = (data[n * part_bytes : (n + 1) * part_bytes] for n in range(uploads))
    expected = {base64.b64encode(hashlib.md5(part, usedforsecurity=False).digest()) for part in parts}
    assert {each["Content-MD5"] for each in puts} == expected
    assert all(("x-amz-checksum-crc32" in each) == bool(calculation) for each in puts)
    download(read_s3_location(bucket.location(name(1))), tmp_path / "back")
    assert (tmp_path / "back").read_bytes() == data
