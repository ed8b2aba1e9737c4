"""`tallystick verify audit` finds every change before a known head, and says what it cannot prove."""

from __future__ import annotations

import itertools
import json
import shutil

import pytest
from click.testing import CliRunner

from tallystick_node.access.audit import limits
from tallystick_node.access.audit.lines import Head, Header, chain, event_body
from tallystick_node.access.audit.verify import verify_log
from tallystick_node.cli import main
from tallystick_node.cli.errors import ExitCode
from tests.unit.access.audit.helpers import kinds, lines, paths, run


def verify(*words):
    result = CliRunner().invoke(main, ["verify", "audit", *map(str, words)])
    assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
    return result


def head(folder):
    return lines(folder)[-1]["h"]


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """A log of three files."""
    monkeypatch.setattr(limits, "FILE_BYTES", 900)
    run(tmp_path, "é", *range(4))
    assert len(paths(tmp_path / "audit")) == 3
    return tmp_path / "audit"


@pytest.fixture
def shortened(tmp_path):
    """A log whose oldest files the node has deleted."""
    run(tmp_path, *range(40), audit_kept_bytes=4000)
    return tmp_path / "audit"


def test_a_valid_log_says_how_far_it_is_proven(folder):
    found = lines(folder)
    alone = verify(folder)
    assert alone.exit_code == 0
    assert alone.stdout.startswith(f"valid; 10 lines in 3 files, n=1 to 10, head {head(folder)}\nNot proven: ")
    assert verify(folder.parent).stdout == alone.stdout
    assert "Proven up to n=4. Only a newer head proves the 6 lines" in verify(folder, "--head", found[3]["h"]).stdout
    assert "Proven up to n=10, the last line" in verify(folder, "--head", f" {head(folder).upper()}\r").stdout
    assert json.loads(verify(folder, "--json", "--head", found[5]["h"], "--head", found[1]["h"]).stdout) == {
        "valid": True, "files": 3, "lines": 10, "first_n": 1, "last_n": 10, "head": head(folder), "proven_n": 6,
        "deleted_files": 0, "problem_count": 0, "problems": [], "notes": [],
    }  # fmt: skip


def test_each_problem_is_reported_once_with_its_place(folder):
    known, (first, second, _) = head(folder), paths(folder)
    first.write_bytes(first.read_bytes().replace(b'"ann"', b'"bob"', 1))
    hashed = json.loads(second.read_bytes().splitlines()[1])["h"].encode()
    second.write_bytes(second.read_bytes().replace(hashed, b"f" * 64))
    result = verify(folder, "--head", known)
    assert result.exit_code == ExitCode.CORRUPT
    assert result.stdout.splitlines()[0] == f"{first}:3: line n=3 does not match its hash"
    told = json.loads(verify(folder, "--json", "--head", known).stdout)
    assert (told["valid"], told["proven_n"]) == (False, 0)
    assert [(each["file"], each["line"]) for each in told["problems"]] == [(str(first), 3), (str(second), 2)]


def every_byte_matters(folder, changes):
    known = [head(folder)]
    for path in paths(folder):
        content = path.read_bytes()
        for at, byte in enumerate(content):
            for changed in changes(byte):
                path.unlink()  # ext4 syncs a file that is overwritten
                path.write_bytes(content[:at] + changed + content[at + 1 :])
                report = verify_log([folder], known)
                if not report.problems:  # only if the lines are the same
                    assert byte == 10 or (changed[:1] in b"\r\n" and content[at - 1] == 10), (path.name, at, changed)
                    assert not changed.strip(b"\r\n{"), (path.name, at, changed)
        path.write_bytes(content)


@pytest.mark.slow
def test_a_change_of_any_byte_is_found(folder):
    every_byte_matters(folder, lambda byte: [bytes([byte ^ 1])])


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_all_kinds_of_changes_of_any_byte_are_found(folder):
    def changes(byte):
        others = {*(byte ^ 1 << bit for bit in range(8)), *b'\0\n\r "\\\xff'} - {byte}
        return [b"", *(bytes([other]) for other in others), *(bytes([added, byte]) for added in b"\0\n 0")]

    every_byte_matters(folder, changes)


@pytest.mark.slow
def test_any_removed_repeated_or_moved_line_is_found(folder):
    known = [head(folder)]
    placed = [(path, line) for path in paths(folder) for line in path.read_bytes().splitlines(keepends=True)]

    def found(changed):
        for path in paths(folder):
            path.write_bytes(b"".join(line for place, line in changed if place == path))
        return kinds(folder, heads=known)

    assert not found(placed)
    for at in range(len(placed)):
        assert found(placed[:at] + placed[at + 1 :])
        assert found(placed[:at])
        assert found(placed[at + 1 :])
    for source, target in itertools.product(range(len(placed)), repeat=2):
        assert found([*placed[:target], (placed[target][0], placed[source][1]), *placed[target:]])
        swapped = list(placed)
        swapped[source], swapped[target] = (
            (placed[source][0], placed[target][1]),
            (placed[target][0], placed[source][1]),
        )
        assert source == target or found(swapped)
    assert found(placed[:2] + placed[3:]) == ["missing"]
    assert found(placed[:3] + placed[1:2] + placed[3:]) == ["out_of_order"]


@pytest.mark.parametrize(("at", "expected"), [(0, "missing_files"), (1, "missing_files"), (2, "head_not_found")])
def test_any_missing_file_is_found(folder, at, expected):
    known = [head(folder)]
    paths(folder)[at].unlink()
    assert kinds(folder, heads=known) == [expected]


def test_files_that_were_renumbered_to_hide_the_first_are_found(folder):
    first, second, third = paths(folder)
    second.replace(first)
    third.replace(second)
    assert kinds(folder) == ["wrong_file", "wrong_file"]


def test_only_a_head_finds_a_log_that_was_written_anew(folder, tmp_path):
    run(tmp_path / "false", "harmless")
    assert verify(tmp_path / "false").exit_code == 0
    result = verify(tmp_path / "false", "--head", head(tmp_path / "false" / "audit"), "--head", head(folder))
    assert result.exit_code == ExitCode.CORRUPT
    assert f"no line has the hash {head(folder)}" in result.stdout


def test_files_that_the_node_deleted_are_told_from_others(shortened):
    oldest = lines(shortened)[0]["file"]
    result = verify(shortened, "--head", head(shortened))
    assert result.exit_code == 0
    assert f"audit_kept_bytes: audit-00000001.jsonl to audit-{oldest - 1:08}.jsonl\n" in result.stdout
    paths(shortened)[0].unlink()
    result = verify(shortened, "--head", head(shortened))
    assert result.exit_code == ExitCode.CORRUPT
    assert f"not deleted by the node: audit-{oldest:08}.jsonl. " in result.stdout
    assert verify(shortened, "--first-file", oldest + 1).exit_code == 0


def test_a_deletion_that_is_claimed_after_the_head_is_not_taken_as_proven(folder):
    last = lines(folder)[-1]
    header = event_body("file_started", Header(1, 4, "tallystick", "a", 1, last["h"])._asdict())
    (folder / "audit-00000004.jsonl").write_bytes(chain(Head(last["n"], last["h"]), [header], 1000)[0])
    paths(folder)[0].unlink()
    assert "line n=11 says so, which only a newer head proves" in verify(folder, "--head", last["h"]).stdout


def test_copies_in_two_folders_must_be_equal(folder, tmp_path):
    copy = shutil.copytree(folder, tmp_path / "copy")
    assert kinds(folder, copy) == []
    paths(copy)[1].write_bytes(b"")
    assert kinds(folder, copy) == ["wrong_file"]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "cp1252"])
@pytest.mark.parametrize(("newline", "end"), [("\r\n", "\n"), ("\r\n", ""), ("\r", "\n"), ("\n", "\n\n")])
def test_files_that_were_copied_through_windows_are_valid(folder, encoding, newline, end):
    known = head(folder)
    for path in paths(folder):
        path.write_text(path.read_text().removesuffix("\n") + end, encoding=encoding, newline=newline)
    report = verify_log([folder], [known])
    assert (report.problems, report.proven_n) == ([], 10)
    assert report.notes == ["the encoding or the line ends of 3 of the files were changed, as by a copy"]


def test_other_content_gives_a_limited_report(folder):
    paths(folder)[1].write_bytes(b"\x1b[2J\xff\n" * 500 + b"x" * 3 * limits.LINE_BYTES)
    result = verify(folder)
    assert result.exit_code == ExitCode.CORRUPT
    assert len(result.stdout.splitlines()) == limits.PROBLEMS_SHOWN + 1
    assert "\x1b" not in result.output


def test_wrong_arguments_are_explained(folder, tmp_path):
    (tmp_path / "empty").mkdir()
    for words, part in [([tmp_path / "empty"], "no files of an audit log"), ([folder, "--head", "abc"], "64 hex")]:
        result = verify(*words)
        assert (result.exit_code, part in result.stderr) == (ExitCode.USAGE, True)
    assert verify(tmp_path / "empty", "--head", head(folder)).exit_code == ExitCode.CORRUPT


def test_only_the_newest_file_may_end_within_a_line(folder):
    first, _, last = paths(folder)
    for path, expected in ((last, []), (first, ["changed"])):
        path.write_bytes(path.read_bytes() + b'{"n":')
        assert kinds(folder) == expected
