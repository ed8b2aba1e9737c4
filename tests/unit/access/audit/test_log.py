"""The lines of the audit log, its files, and its limits."""

from __future__ import annotations

import hashlib
import logging
import os
import re
import stat
import time
from datetime import datetime

import pytest

from tallystick.errors import Reason, Unavailable
from tallystick_node.access.audit import files, limits
from tallystick_node.access.audit.log import OK, open_audit, refusal
from tallystick_node.access.audit.verify import verify_log
from tallystick_node.access.identity import Identity
from tallystick_node.config.values import NodeConfig
from tallystick_node.storage.errors import DataFolderInUseError, StorageError, UnknownFormatError, WrongDataFolderError
from tests.unit.access.audit.helpers import ANN, audit_of, kinds, lines, logged, names, paths, record, run, running
from tests.wait import until_sync


def calls(data):
    return [line for line in lines(data / "audit") if "call" in line]


def test_there_is_no_log_unless_it_is_set(tmp_path):
    assert open_audit(NodeConfig("a", tmp_path, ())) is None


def test_a_call_has_the_documented_line_and_hash(tmp_path):
    before_s = time.time()
    with running(tmp_path, cluster_id="prod") as audit:
        audit.check()
        audit.record(Identity("planner-1", "token:3fa94c1e"), "10.0.0.7", "Append", "crm", ["p"], OK, 0.00112, 812)
    texts = (tmp_path / "audit" / "audit-00000001.jsonl").read_text().splitlines()
    assert re.sub('"(time|h)":"[^"]+"', r'"\1":""', texts[2]) == (
        '{"n":3,"time":"","who":"planner-1","by":"token:3fa94c1e","from":"10.0.0.7","call":"Append","ns":"crm",'
        '"names":["p"],"result":"OK","ms":1.1,"rules":812,"h":""}'
    )
    first, started, call, stopped = found = lines(tmp_path / "audit")
    assert before_s - 0.002 <= datetime.fromisoformat(call["time"]).timestamp() <= time.time()
    assert (first["event"], started["event"], stopped["event"]) == ("file_started", "started", "stopped")
    assert (first["cluster"], first["node"], first["file"]) == ("prod", "a", 1)
    previous = "0" * 64
    for text, line in zip(texts, found, strict=True):
        previous = hashlib.sha256((previous + text.replace(f',"h":"{line["h"]}"', "")).encode()).hexdigest()
        assert line["h"] == previous


def test_refusals_and_those_of_a_dry_run_have_details(tmp_path):
    with running(tmp_path) as audit:
        refused = refusal(Reason.UNAUTHENTICATED, is_dry_run=False, why="none")
        audit.record(None, "::1", "Read", "", (), Reason.UNAUTHENTICATED, 0, 3, refused)
        audit.record(ANN, "::1", "Read", "crm", ["b"], OK, 0, 3, refusal(Reason.DENIED, is_dry_run=True, right="read"))
    nobody, dry = calls(tmp_path)
    assert (nobody["who"], nobody["by"], nobody["result"], nobody["why"]) == (None, None, "UNAUTHENTICATED", "none")
    assert "would_refuse" not in nobody
    assert (dry["result"], dry["would_refuse"], dry["right"]) == ("OK", "DENIED", "read")


def test_a_stream_has_two_lines(tmp_path):
    with running(tmp_path) as audit:
        one, other = (audit.open_stream(ANN, "::1", "AppendStream", "", (), 3) for _ in range(2))
        one.add_names("crm", ["a", "b", "a"])
        one.add_names("hr", ["a"])
        one.received, one.sent, one.details = 4, 3, refusal(Reason.DENIED, is_dry_run=False, right="write")
        one.end(Reason.DENIED, 9)
        one.end(OK, 9)
        other.add_names("crm", map(str, range(limits.NAMES_PER_LINE + 5)))
        other.end(Reason.AUDIT_FAILED, 3)
    found = calls(tmp_path)
    assert [(line["stream"], line["id"]) for line in found] == [
        ("opened", 1),
        ("opened", 2),
        ("ended", 1),
        ("ended", 2),
    ]
    ended = [found[2][name] for name in ("ns", "names", "received", "sent", "result", "rules", "right")]
    assert ended == ["crm", ["a", "b", "hr a"], 4, 3, "DENIED", 9, "write"]
    assert (len(found[3]["names"]), found[3]["more_names"]) == (limits.NAMES_PER_LINE, 5)


@pytest.mark.parametrize(
    "text",
    ['"}\n{"n":4,"who":"root"', f',"h":"{"0" * 64}"}}', "\x1b[2J\r\0", "\x7f", "\u2028\x85\u202eé😀", "\ud800", "%b"],
)
def test_text_of_callers_stays_text(tmp_path, text):
    with running(tmp_path) as audit:
        audit.record(Identity(text), text, text, text, [text], OK, 0, 0)
    (line,) = calls(tmp_path)
    assert [line["who"], line["from"], line["call"], line["ns"], *line["names"]] == [text] * 5
    assert re.fullmatch(rb"([ -~]+\n){4}", paths(tmp_path / "audit")[0].read_bytes())
    assert kinds(tmp_path / "audit") == []


def test_the_largest_line_is_cut_and_can_be_read(tmp_path):
    text = "😀" * 10_000
    for _ in range(2):
        with running(tmp_path, audit_kept_bytes=1 << 20) as audit:
            audit.record(Identity(text), text, text, text, [text] * 1000, OK, 0, 0)
            assert audit._queued_bytes < 40_000
    line = calls(tmp_path)[-1]
    assert {line["who"], line["from"], line["call"], line["ns"], *line["names"]} == {"😀" * 253 + "..."}
    assert (len(line["names"]), line["more_names"]) == (128, 872)
    assert kinds(tmp_path / "audit") == []


def test_many_empty_names_are_cut_too(tmp_path):
    with running(tmp_path) as audit:
        audit.record(ANN, "", "", "", [""] * 129, OK, 0, 0)
    assert calls(tmp_path)[0]["more_names"] == 1


def test_files_are_private_whatever_the_umask(tmp_path):
    before = os.umask(0)
    try:
        run(tmp_path / "data", "x", audit_folder=tmp_path / "logs" / "a")
    finally:
        os.umask(before)
    modes = {path.name: stat.S_IMODE(path.stat().st_mode) for path in tmp_path.rglob("*") if path.name != "data"}
    private = dict.fromkeys(["audit-00000001.jsonl", ".audit.lock", "audit-head.json"], 0o600)
    assert modes == {"logs": 0o700, "a": 0o700, **private}


def test_the_oldest_files_are_deleted_and_the_chain_continues(tmp_path):
    folder = tmp_path / "audit"
    for start in (0, 4000):
        run(tmp_path, *range(start, start + 4000), audit_kept_bytes=1 << 20)
    sizes = [path.stat().st_size for path in paths(folder)]
    assert (3 << 18) - 1000 <= sum(sizes) <= 1 << 20 and max(sizes) <= 1 << 18
    kept = names(folder)
    assert kept == [str(number) for number in range(8000 - len(kept), 8000)]
    report = verify_log([folder])
    assert (report.problems, report.deleted_files) == ([], lines(folder)[0]["file"] - 1)
    assert report.deleted_files > 0


def test_a_lower_limit_applies_at_the_start(tmp_path):
    run(tmp_path, *range(6000))
    run(tmp_path, "last", audit_kept_bytes=1 << 20)
    assert names(tmp_path / "audit") == ["last"]
    assert kinds(tmp_path / "audit") == []


def test_a_lower_limit_applies_before_the_newest_file_is_full(tmp_path):
    run(tmp_path, *range(5000), audit_kept_bytes=4 << 20)
    run(tmp_path, audit_kept_bytes=1 << 20)
    assert sum(path.stat().st_size for path in paths(tmp_path / "audit")) <= 1 << 20


def test_lines_are_written_and_synced_without_a_stop(tmp_path, monkeypatch):
    synced = []
    monkeypatch.setattr(files, "sync_data", lambda fd: synced.append(os.fstat(fd).st_size))
    with running(tmp_path) as audit:
        for name in "xy":
            record(audit, name)
            until_sync(lambda name=name: name in names(tmp_path / "audit"))
            until_sync(lambda: synced[-1] == paths(tmp_path / "audit")[0].stat().st_size)


def test_the_head_is_logged_regularly_and_at_the_stop_at_every_level(tmp_path, monkeypatch, caplog):
    assert logging.getLogger().level == logging.WARNING
    monkeypatch.setattr(limits, "HEAD_EVERY_S", 0.05)
    with running(tmp_path) as audit:
        record(audit, "x")
        until_sync(lambda: [each.n for each in logged(caplog, "audit_head")].count(3) > 1)
    heads = logged(caplog, "audit_head")
    assert (heads[-1].head, heads[-1].file) == (lines(tmp_path / "audit")[-1]["h"], "audit-00000001.jsonl")
    assert verify_log([tmp_path / "audit"], {each.head for each in heads}).proven_n == 4


def test_calls_are_refused_before_the_start_and_after_the_stop(tmp_path):
    audit = audit_of(tmp_path)
    with pytest.raises(Unavailable):
        audit.check()
    audit.close()
    with running(tmp_path) as audit:
        audit.check()
    audit.close()
    with pytest.raises(Unavailable):
        audit.check()


def test_two_nodes_do_not_share_a_folder(tmp_path):
    folder = tmp_path / "shared"
    with running(tmp_path / "a", audit_folder=folder), pytest.raises(DataFolderInUseError, match="of its own"):
        audit_of(tmp_path / "copy", audit_folder=folder).start()
    with pytest.raises(WrongDataFolderError, match="of node 'a', but this is node 'b'"):
        audit_of(tmp_path / "b", "b", audit_folder=folder).start()
    run(tmp_path / "a", "x", audit_folder=folder)
    assert (len(lines(folder)), kinds(folder)) == (6, [])


def test_a_restored_node_continues_in_a_new_file_and_says_so(tmp_path, caplog):
    folder = tmp_path / "logs"
    run(tmp_path / "old", "x", audit_folder=folder, cluster_id="prod")
    run(tmp_path / "new", "y", audit_folder=folder, cluster_id="prod-2")
    report = verify_log([folder])
    assert (report.problems, report.files) == ([], 2)
    assert report.notes == ["from audit-00000002.jsonl on, the log is of node a of cluster prod-2"]
    assert "cluster prod" in logged(caplog, "audit_files_changed")[0].why


def test_a_folder_that_cannot_be_used_stops_the_start(tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(StorageError, match="set another audit_folder"):
        audit_of(tmp_path, audit_folder=tmp_path / "file" / "audit").start()


def test_files_of_a_newer_format_are_left_alone(tmp_path):
    run(tmp_path)
    (path,) = paths(tmp_path / "audit")
    path.write_bytes(path.read_bytes().replace(b'"format":1', b'"format":2'))
    with pytest.raises(UnknownFormatError):
        audit_of(tmp_path).start()
    assert "wrong_file" in kinds(tmp_path / "audit")


def test_each_file_is_synced_at_its_start_and_its_end(tmp_path, monkeypatch):
    synced = set()
    monkeypatch.setattr(files, "sync_data", lambda fd: synced.add((os.fstat(fd).st_ino, os.fstat(fd).st_size)))
    monkeypatch.setattr(limits, "FILE_BYTES", 2000)
    run(tmp_path, *range(30))
    for path in paths(tmp_path / "audit"):
        sizes = (path.read_bytes().index(b"\n") + 1, path.stat().st_size)
        assert {(path.stat().st_ino, size) for size in sizes} <= synced


@pytest.mark.parametrize("has_saved_head", [False, True])
def test_deleted_files_are_remembered_at_a_higher_limit(tmp_path, monkeypatch, has_saved_head):
    run(tmp_path, *range(40), audit_kept_bytes=4000)
    if not has_saved_head:
        (tmp_path / files.HEAD_NAME).unlink()
    monkeypatch.setattr(limits, "FILE_BYTES", 1000)
    run(tmp_path, *range(10))
    deleted = [line["deleted"] for line in lines(tmp_path / "audit") if "deleted" in line]
    assert deleted[-1] == max(deleted) > 0
