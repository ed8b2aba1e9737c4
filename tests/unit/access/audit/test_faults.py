"""The chain of the audit log continues after crashes, failing disks, and changes to its folder."""

from __future__ import annotations

import errno
import os
import shutil
import subprocess
import sys
import threading

import pytest

from tallystick.errors import Reason, Unavailable
from tallystick_node.access.audit import files, limits
from tallystick_node.access.audit import log as audit_log
from tallystick_node.access.audit.verify import verify_log
from tests.cluster.harness.disk import fill, free, small_disk
from tests.unit.access.audit.helpers import ANN, kinds, lines, logged, names, paths, record, run, running
from tests.wait import until_sync

WRITER = """
import itertools, pathlib, sys, time
from tests.unit.access.audit.helpers import record, running
with running(pathlib.Path(sys.argv[1]), audit_kept_bytes=1 << 20) as audit:
    for count in itertools.count():
        record(audit, *range(20))
        time.sleep(0.001)
        if count == int(sys.argv[2]):
            print(flush=True)
"""


@pytest.fixture(autouse=True)
def _quick_retries(monkeypatch):
    monkeypatch.setattr(limits, "RETRY_EVERY_S", 0.02)


def counts(folder, event):
    return sum(line["count"] for line in lines(folder) if line.get("event") == event)


def test_after_a_restart(tmp_path, caplog):
    run(tmp_path, "x")
    run(tmp_path, "y")
    assert (names(tmp_path / "audit"), kinds(tmp_path / "audit"), len(paths(tmp_path / "audit"))) == (["x", "y"], [], 1)
    assert not logged(caplog, "audit_files_changed")


@pytest.mark.slow
def test_after_kills_and_while_it_is_verified(tmp_path):
    for rounds in (30, 150, 70):
        command = [sys.executable, "-c", WRITER, tmp_path, str(rounds)]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
            try:
                assert process.stdout.readline()
                assert kinds(tmp_path / "audit") == []
            finally:
                process.kill()
    run(tmp_path, "last", audit_kept_bytes=1 << 20)
    assert (names(tmp_path / "audit")[-1], kinds(tmp_path / "audit")) == ("last", [])


@pytest.mark.parametrize("zeros", [0, 100])
def test_after_a_crash_within_a_line(tmp_path, zeros):
    run(tmp_path / "whole", "x")
    content = paths(tmp_path / "whole" / "audit")[0].read_bytes()
    header, started, *_ = content.splitlines(keepends=True)
    ends = (len(header), len(header + started))
    for size in sorted({0, 1, 4, 9, *(end + step for end in ends for step in (-40, -2, -1, 0, 1, 7))}):
        folder = tmp_path / str(size) / "audit"
        folder.mkdir(parents=True)
        (folder / files.file_name(1)).write_bytes(content[:size] + bytes(zeros))
        assert kinds(folder) == [], size
        run(folder.parent, "y")
        assert (names(folder), kinds(folder), len(paths(folder))) == (["y"], [], 1), size
        whole = content[: size + 1] if size + 1 == ends[1] else content[: content.rfind(b"\n", 0, size) + 1]
        assert paths(folder)[0].read_bytes().startswith(whole)
        assert lines(folder)[-3].get("torn_bytes", 0) == (0 if len(whole) > size else size - len(whole) + zeros)


@pytest.mark.parametrize("damage", [b"note\n", b"note"])
def test_other_damage_is_kept(tmp_path, damage):
    run(tmp_path, "x")
    (path,) = paths(tmp_path / "audit")
    path.write_bytes(damaged := path.read_bytes() + damage)
    run(tmp_path, "y")
    assert path.read_bytes() == damaged
    assert kinds(tmp_path / "audit") == ["changed"]
    path.write_bytes(damaged.removesuffix(damage))
    assert (names(tmp_path / "audit"), kinds(tmp_path / "audit")) == (["x", "y"], [])


def test_an_end_that_was_removed_during_a_stop_shows_without_a_head(tmp_path):
    run(tmp_path, "x", "secret")
    (path,) = paths(tmp_path / "audit")
    path.write_bytes(b"".join(path.read_bytes().splitlines(keepends=True)[:3]))
    run(tmp_path, "y")
    assert kinds(tmp_path / "audit") == ["missing"]


def test_a_file_that_was_replaced_during_a_stop_shows_without_a_head(tmp_path):
    run(tmp_path / "real", "secret")
    run(tmp_path / "false", "harmless")
    shutil.copy(paths(tmp_path / "false" / "audit")[0], tmp_path / "real" / "audit")
    run(tmp_path / "real")
    assert kinds(tmp_path / "real" / "audit") == ["changed"]


@pytest.mark.parametrize("content", [b"", b"[]", b'{"n":"9","h":"","file":1,"deleted":0}', b"\xff\0"])
def test_without_a_usable_saved_head(tmp_path, content):
    run(tmp_path, "x")
    (tmp_path / files.HEAD_NAME).write_bytes(content)
    run(tmp_path, "y")
    assert (names(tmp_path / "audit"), kinds(tmp_path / "audit")) == (["x", "y"], [])


def move_folder(folder, archive):
    folder.rename(archive)


def move_file(folder, archive):
    archive.mkdir()
    shutil.move(paths(folder)[0], archive)


def copy_and_delete(folder, archive):
    shutil.copytree(folder, archive)
    shutil.rmtree(folder)


@pytest.mark.parametrize("is_stopped", [False, True])
@pytest.mark.parametrize("move", [move_folder, move_file, copy_and_delete])
def test_after_files_were_moved(tmp_path, move, is_stopped, caplog):
    folder, archive = tmp_path / "audit", tmp_path / "archive"
    with running(tmp_path) as audit:
        record(audit, "x")
        until_sync(lambda: names(folder))
        if not is_stopped:
            move(folder, archive)
            record(audit, "y")
    if is_stopped:
        move(folder, archive)
        run(tmp_path, "y")
    assert (names(archive), names(folder), kinds(archive, folder)) == (["x"], ["y"], [])
    assert (kinds(folder), kinds(folder, first_file=2)) == (["missing_files"], [])
    assert len(logged(caplog, "audit_files_changed")) == 1


@pytest.mark.parametrize("is_replaced", [False, True])
def test_after_a_file_was_emptied_or_saved_by_an_editor(tmp_path, is_replaced):
    folder = tmp_path / "audit"
    with running(tmp_path) as audit:
        record(audit, "x")
        until_sync(lambda: names(folder))
        (path,) = paths(folder)
        copy = shutil.copy(path, tmp_path / "copy")
        copy.replace(path) if is_replaced else os.truncate(path, 0)
        record(audit, "y")
    assert (names(folder), kinds(folder)) == ((["x", "y"], []) if is_replaced else (["y"], ["missing"]))


def test_a_node_that_finds_another_in_its_new_folder_refuses_calls(tmp_path):
    folder = tmp_path / "logs"
    with running(tmp_path / "a", audit_folder=folder) as audit:
        until_sync(lambda: audit._writer.synced.head.n == 2)
        folder.rename(tmp_path / "archive")
        with running(tmp_path / "b", "b", audit_folder=folder):
            record(audit, "x")
            until_sync(lambda: audit.alarm == "its folder cannot be used")
        wait_for_retries(audit)
        assert audit.alarm and names(folder) == []
        folder.rename(tmp_path / "of-b")  # An attempt of the node could add a file while the folder is being emptied.
        until_sync(lambda: not audit.alarm)
    assert (names(folder), kinds(tmp_path / "archive", folder)) == (["x"], [])


def wait_for_retries(audit):
    """Return once the thread has made two more attempts."""
    attempts, write = [], audit._write_queued
    audit._write_queued = lambda **options: (attempts.append(1), write(**options))
    until_sync(lambda: len(attempts) > 2)


@pytest.mark.root
def test_a_full_disk_refuses_calls_and_loses_no_line(tmp_path, caplog):
    with small_disk(tmp_path / "disk", 4 << 20) as data:
        folder = data / "audit"
        with running(data, audit_kept_bytes=1 << 20) as audit:
            fill(data)
            record(audit, *range(2000))
            until_sync(lambda: audit.alarm)
            for _ in range(3):
                with pytest.raises(Unavailable, match="No space left") as refused:
                    audit.check()
                audit.record(ANN, "", "Read", "", ["refused"], refused.value.reason, 0, 0)
            assert refused.value.reason is Reason.AUDIT_FAILED
            assert kinds(folder) == []
            free(data)
            until_sync(lambda: not audit.alarm)
            audit.check()
        assert (names(folder), kinds(folder)) == ([str(number) for number in range(2000)], [])
        assert counts(folder, "calls_refused") == 3
    assert len(logged(caplog, "audit_failed")) == len(logged(caplog, "audit_works")) == 1


@pytest.mark.root
def test_a_start_and_a_stop_on_a_full_disk(tmp_path, caplog):
    with small_disk(tmp_path / "disk", 1 << 20) as data:
        data.mkdir()
        fill(data)
        with running(data) as audit:
            assert "No space left" in audit.alarm
            record(audit, "lost")
        assert [each.count for each in logged(caplog, "audit_lines_lost")] == [1]
        with running(data) as audit:
            free(data)
            until_sync(lambda: not audit.alarm)
            record(audit, "x")
        assert (names(data / "audit"), kinds(data / "audit")) == (["x"], [])


@pytest.mark.root
def test_a_lower_limit_frees_a_full_disk(tmp_path):
    with small_disk(tmp_path / "disk", 4 << 20) as data:
        run(data, *range(6000))
        fill(data)
        with running(data, audit_kept_bytes=1 << 20) as audit:
            until_sync(lambda: not audit.alarm)
        assert kinds(data / "audit") == []


def test_lines_of_a_failed_sync_are_written_again(tmp_path, monkeypatch):
    folder, is_failing = tmp_path / "audit", threading.Event()

    def sync(fd):
        if is_failing.is_set():
            os.pwrite(fd, bytes(50), os.fstat(fd).st_size - 50)  # as pages that never reached the disk
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    monkeypatch.setattr(files, "sync_data", sync)
    with running(tmp_path) as audit:
        until_sync(lambda: audit._writer.synced.head.n == 2)
        is_failing.set()
        record(audit, "x")
        until_sync(lambda: audit.alarm)
        wait_for_retries(audit)
        assert audit.alarm
        is_failing.clear()
        until_sync(lambda: not audit.alarm)
    assert (names(folder), kinds(folder)) == (["x"], [])


def test_a_part_of_a_write_is_removed_also_if_that_fails_at_first(tmp_path, monkeypatch):
    def fail(*_):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    with running(tmp_path) as audit:
        with monkeypatch.context() as failing:
            failing.setattr(files, "_write_at", lambda fd, _, at: (os.pwrite(fd, b"?" * 5000, at), fail()))
            failing.setattr(files.LineFile, "_remove_leftover", fail)
            record(audit, "x")
            until_sync(lambda: audit.alarm)
        until_sync(lambda: not audit.alarm)
    assert (names(tmp_path / "audit"), kinds(tmp_path / "audit"), len(paths(tmp_path / "audit"))) == (["x"], [], 1)


@pytest.fixture
def hanging(monkeypatch):
    """An event that makes syncs hang while it is clear, and one that is set once a sync does."""
    works, hangs = threading.Event(), threading.Event()
    works.set()
    monkeypatch.setattr(files, "sync_data", lambda _: works.is_set() or (hangs.set(), works.wait()))
    yield works, hangs
    works.set()


def test_a_full_queue_refuses_calls_and_counts_lines_beyond_it(tmp_path, hanging, monkeypatch, caplog):
    monkeypatch.setattr(limits, "QUEUE_BYTES", 10_000)
    works, hangs = hanging
    with running(tmp_path) as audit:
        works.clear()
        record(audit, "first")
        until_sync(hangs.is_set)
        audit.check()
        record(audit, *range(40))
        with pytest.raises(Unavailable, match="too many lines"):
            audit.check()
        record(audit, *range(40, 100))
        works.set()
        until_sync(lambda: not audit.alarm)
    written, lost = len(names(tmp_path / "audit")), counts(tmp_path / "audit", "lines_lost")
    assert written > 41 and lost > 0 and written + lost == 101
    assert [each.count for each in logged(caplog, "audit_lines_lost")] == [lost]


def test_a_disk_that_hangs_refuses_calls_and_does_not_hold_up_the_stop(tmp_path, hanging, monkeypatch, caplog):
    monkeypatch.setattr(limits, "STALL_S", 0.05)
    monkeypatch.setattr(limits, "CLOSE_S", 0.05)
    works, hangs = hanging
    with running(tmp_path) as audit:
        works.clear()
        record(audit, "x")
        until_sync(lambda: hangs.is_set() and "has not answered" in audit.alarm)
        record(audit, "y")
        audit.close()
        assert logged(caplog, "audit_lines_lost")
        works.set()
    assert verify_log([tmp_path / "audit"]).problems == []


def test_a_bug_in_the_thread_refuses_calls(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(audit_log, "call_body", lambda _: 1 / 0)
    with running(tmp_path) as audit:
        record(audit, "x")
        until_sync(lambda: audit.alarm)
    assert logged(caplog, "audit_bug")


def test_a_file_that_was_emptied_during_a_stop_is_kept(tmp_path):
    run(tmp_path, "secret")
    os.truncate(paths(tmp_path / "audit")[0], 0)
    run(tmp_path, "y")
    assert kinds(tmp_path / "audit") == ["missing"]
