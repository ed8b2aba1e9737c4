"""The outbox file: writes survive a crash, and corruption is detected."""

from __future__ import annotations

import os
import random
import resource
import sqlite3
import statistics
import tarfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from tallystick import Conflict, Corrupt, Invalid, Mutation, QuotaExceeded, Unavailable, ops
from tallystick.outbox import storage as outbox_file
from tallystick.outbox.entries import Base, Entry, Fate
from tallystick.outbox.storage import OutboxStorage

ID = bytes(range(16))
RELEASED = Path(__file__).resolve().parents[3] / "released" / "data.tar.gz"


@contextmanager
def opened(path: Path, owner: str = "demo/a/main") -> Iterator[OutboxStorage]:
    file = OutboxStorage(path, owner)
    try:
        assert file.open(ID) == ID
        yield file
    finally:
        file.close()


def made(number: int) -> tuple[Mutation, ...]:
    return (Mutation.of(ops.set("/n", number), cause=f"test {number}"), Mutation.event("note", {"n": number}))


def contents(file: OutboxStorage) -> tuple[list[Entry], Base | None, int, str, bool, bytes]:
    return file.entries(), file.base(), file.round_after(), file.settling(), file.is_offline(), file.report()


def test_all_of_it_is_there_when_it_is_opened_again(tmp_path: Path) -> None:
    with opened(tmp_path / "x" / "a.outbox") as file:
        file.start_reconciliation(Base(7, b'{"n":7}'), report=b"[]")
        one = file.add(made(1), "k1", made_offline=True)
        two = file.add(made(2), "k2", made_offline=False)
        three = replace(two, attempt=b"\x00\xff", fate=Fate.REFUSED, seq=9, branch="b", reason="SEQ_CONFLICT")
        file.update(three)
        file.store_reconciliation("branch:b")
        file.set_offline(offline=True)
        before = contents(file)
    with opened(tmp_path / "x" / "a.outbox") as file:
        assert contents(file) == before == ([one, three], Base(7, b'{"n":7}'), 0, "branch:b", True, b"[]")
        file.start_reconciliation(Base(9, b"{}"), forget=[1])
        assert [entry.number for entry in file.entries()] == [2] and file.round_after() == 2 and not file.settling()
        assert file.add(made(3), "k3", made_offline=False).number == 3
        file.remove([2, 3])
        assert file.add(made(4), "k4", made_offline=False).number == 4, "a number is never used again"


def test_one_process_one_agent(tmp_path: Path) -> None:
    with opened(tmp_path / "a.outbox"):
        other = OutboxStorage(tmp_path / "a.outbox", "demo/a/main")
        with pytest.raises(Conflict):
            other.open(ID)
        other.close()
    with pytest.raises(Invalid, match="demo/a/main"), opened(tmp_path / "a.outbox", "demo/b/main"):
        pass
    with pytest.raises(Invalid, match="closed"):
        OutboxStorage(tmp_path / "a.outbox", "demo/a/main").entries()


def test_a_format_of_another_version_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outbox_file, "FORMAT", 3)
    with opened(tmp_path / "a.outbox"):
        pass
    monkeypatch.undo()
    with pytest.raises(Invalid, match="format 3"), opened(tmp_path / "a.outbox"):
        pass


@pytest.mark.slow
def test_an_append_costs_the_same_beside_a_large_state(tmp_path: Path) -> None:
    def cost_s(name: str, size_bytes: int) -> float:
        taken = []
        with opened(tmp_path / name) as file:
            file.start_reconciliation(Base(1, b'"' + b"x" * size_bytes + b'"'))
            for number in range(30):
                began = time.thread_time()
                file.add(made(number), "k", made_offline=True)
                taken.append(time.thread_time() - began)
        return statistics.median(taken)

    assert cost_s("large", 16_000_000) < 4 * cost_s("small", 100)


@pytest.mark.parametrize("name", ["away", "crossed"])
def test_a_file_of_version_0_1_0_is_opened_whole_and_gets_the_new_format(tmp_path: Path, name: str) -> None:
    path = tmp_path / f"{name}.outbox"
    with tarfile.open(RELEASED) as data:
        for member in data.getmembers():
            if Path(member.name).name.startswith(f"{name}.outbox"):
                (tmp_path / Path(member.name).name).write_bytes(data.extractfile(member).read())

    def released() -> tuple[list[tuple[object, ...]], dict[str, bytes]]:
        with closing(sqlite3.connect(path)) as db, db:  # as version 0.1.0 reads it
            values = {
                key: db.execute("SELECT value FROM meta WHERE name = ?", (key,)).fetchone()[0]
                for key in (*outbox_file._NEW, "format", "owner", "id")
            }
            rows = db.execute(f"{outbox_file._SELECT} ORDER BY number").fetchall()
        db.close()
        return rows, values

    before = released()
    rows, values = before
    assert rows and values["format"].startswith(b"1")
    owner = values["owner"][:-4].decode()
    file = OutboxStorage(path, owner)
    file.open(ID)
    assert len(file.entries()) == len(rows) and file.base() is not None
    file.close()
    rows_after, values_after = released()
    assert values_after["format"].startswith(b"2")
    assert (rows_after, values_after | {"format": values["format"]}) == before
    with closing(sqlite3.connect(path)) as db, db:
        assert "WITHOUT ROWID" not in db.execute("SELECT sql FROM sqlite_master WHERE name = 'meta'").fetchone()[0]
    db.close()


def test_it_is_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outbox_file, "MAX_ENTRIES", 2)
    with opened(tmp_path / "a.outbox") as file:
        file.add(made(1), "k", made_offline=False)
        file.add(made(2), "k", made_offline=False)
    with opened(tmp_path / "a.outbox") as file:
        with pytest.raises(QuotaExceeded):
            file.add(made(3), "k", made_offline=False)
        file.remove([1])
        file.add(made(3), "k", made_offline=False)
    monkeypatch.setattr(outbox_file, "MAX_BYTES", 10)
    with opened(tmp_path / "a.outbox") as file:
        file.remove([2])
        with pytest.raises(QuotaExceeded):
            file.add(made(4), "k", made_offline=False)


def test_the_schema_version_of_a_base_is_unknown_once_an_older_client_wrote_another(tmp_path: Path) -> None:
    path = tmp_path / "a.outbox"
    with opened(path) as file:
        file.start_reconciliation(Base(7, b'{"n":7}', 2))
    with opened(path) as file:
        assert file.base() == Base(7, b'{"n":7}', 2)
        for seq, state in ((8, b'{"n":7}'), (7, b'{"n":8}')):
            with file._transaction():  # as the released version does
                file._write_meta({"base_seq": str(seq).encode(), "base_state": state})
            assert file.base() == Base(seq, state, None)


@pytest.mark.slow
def test_what_is_not_what_was_written_is_found_out(tmp_path: Path) -> None:
    path = tmp_path / "a.outbox"
    with opened(path) as file:
        file.start_reconciliation(Base(7, b'{"secret":"tally"}'))
        for number in range(5):
            file.add(made(number), f"key-{number}", made_offline=True)
        before = contents(file)
    whole = path.read_bytes()
    rng = random.Random(3)
    data = [at for at in range(len(whole)) if whole[at]]
    found = 0
    for at in rng.sample(data, min(300, len(data))):
        path.write_bytes(bytes([*whole[:at], whole[at] ^ (1 << rng.randrange(8)), *whole[at + 1 :]]))
        for left in tmp_path.glob("a.outbox-*"):
            left.unlink()
        try:
            with opened(path) as file:
                seen = contents(file)
        except Corrupt, Invalid:
            found += 1
        else:
            assert seen == before, f"byte {at} was changed, and nobody saw it"
    assert found > 100


def test_too_many_open_files_are_not_taken_for_damage(tmp_path: Path) -> None:
    with opened(tmp_path / "a.outbox") as file:
        file.add(made(1), "k1", made_offline=True)
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    lowest_free = os.dup(0)
    os.close(lowest_free)
    resource.setrlimit(resource.RLIMIT_NOFILE, (lowest_free, limits[1]))
    try:
        with pytest.raises(Unavailable):
            OutboxStorage(tmp_path / "a.outbox", "demo/a/main").open(ID)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    with opened(tmp_path / "a.outbox") as file:
        assert [entry.key for entry in file.entries()] == ["k1"]


def test_a_process_that_dies_leaves_what_it_had_written(tmp_path: Path) -> None:
    with opened(tmp_path / "a.outbox") as file:
        file.add(made(1), "k1", made_offline=True)
        for name in ("a.outbox", "a.outbox-wal"):  # as a power cut would leave them: nothing was closed
            (tmp_path / f"copy-{name}").write_bytes((tmp_path / name).read_bytes())
    (tmp_path / "copy-a.outbox-wal").rename(tmp_path / "copied.outbox-wal")
    (tmp_path / "copy-a.outbox").rename(tmp_path / "copied.outbox")
    with opened(tmp_path / "copied.outbox") as file:
        assert [entry.key for entry in file.entries()] == ["k1"]
    with closing(sqlite3.connect(tmp_path / "copied.outbox")) as db, db:
        assert db.execute("PRAGMA integrity_check").fetchone() == ("ok",)
    db.close()
