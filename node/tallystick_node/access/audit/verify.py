"""Verifies the files of an audit log, without changing them. The node may be running.

A chain that is consistent proves little, since anyone can compute it again. Only a head that was kept elsewhere proves
the lines up to it.
"""

from __future__ import annotations

import contextlib
import filecmp
from collections.abc import Collection, Sequence
from io import BufferedReader, TextIOWrapper
from pathlib import Path
from typing import Final, NamedTuple

from msgspec import Struct, field

from tallystick._common.text_files import marked_encoding
from tallystick_node.access.audit import limits
from tallystick_node.access.audit.files import file_name, numbered_files
from tallystick_node.access.audit.lines import FORMAT, Head, hash_of, head_of, header_of
from tallystick_node.access.audit.writer import is_torn

_ATTEMPTS: Final = 3


class Problem(NamedTuple):
    """A difference between the files and what a node writes.

    Attributes:
        kind: `changed`, `missing`, `out_of_order`, `missing_files`, `wrong_file` or `head_not_found`.
        file, line: the place, with lines counted from 1 in each file; None where that has no meaning.
    """

    kind: str
    file: str | None
    line: int | None
    message: str


class Report(Struct):
    """Result of `verify_log`.

    Attributes:
        first_n: number of the first line.
        head: the last line.
        proven_n: number of the line of the newest given head; 0 without one, or if there are problems.
        deleted_files: the node has deleted the files up to this number, by its own lines.
        problems: the first `PROBLEMS_SHOWN` of `problem_count`.
        notes: findings that are no damage.
    """

    files: int = 0
    lines: int = 0
    first_n: int = 0
    head: Head = field(default_factory=Head)
    proven_n: int = 0
    deleted_files: int = 0
    problem_count: int = 0
    problems: list[Problem] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)


def verify_log(folders: Sequence[Path], heads: Collection[str] = (), first_file: int = 1) -> Report:
    """Check the chain through the files of these folders.

    Args:
        heads: hashes that must be in the chain.
        first_file: older files than this one need not be there.

    Raises:
        OSError: a file cannot be read.
    """
    for _ in range(_ATTEMPTS - 1):
        with contextlib.suppress(FileNotFoundError):  # a running node has deleted its oldest file meanwhile
            return _verify(folders, heads, first_file)
    return _verify(folders, heads, first_file)


def _verify(folders: Sequence[Path], heads: Collection[str], first_file: int) -> Report:
    check, found = _Check(heads), dict[int, Path]()
    for folder in folders:
        for number, path in numbered_files(folder).items():
            if number >= first_file and found.setdefault(number, path) != path:
                check.compare_copies(found[number], path)
    newest = max(found, default=0)
    for number, path in sorted(found.items()):
        with path.open("rb") as file:
            check.read_file(number, path, file, is_last=number == newest)
    return check.finish(first_file)


class _Check:
    """Follows a chain. After a problem it continues from the line as it is, so that each is reported once."""

    def __init__(self, heads: Collection[str]) -> None:
        self._report = Report()
        self._heads = dict.fromkeys(heads, 0)
        self._expected: list[Head] = []
        """The lines that the next one may follow: one, several after a problem, or none if that is unknown."""
        self._first_file = self._last_file = 0
        self._deleted_at: dict[int, int] = {}
        """For each value of `deleted`, the first line that has it."""
        self._owner: tuple[str, str] | None = None
        self._converted = 0
        self._place: tuple[str | None, int | None] = (None, None)

    def compare_copies(self, one: Path, other: Path) -> None:
        if not filecmp.cmp(one, other, shallow=False):
            self._place = (str(other), None)
            self._problem("wrong_file", f"it differs from {one}: keep only one of them")

    def read_file(self, number: int, path: Path, file: BufferedReader, *, is_last: bool) -> None:
        self._begin_file(number, path)
        encoding, has_header, has_blank = marked_encoding(file.peek(4)), False, False
        with TextIOWrapper(file, encoding, errors="replace") as text:
            for place, read in enumerate(iter(lambda: text.readline(limits.LINE_BYTES), ""), 1):
                self._place = (str(path), place)
                line = read.removesuffix("\n").encode()
                if not line:
                    has_blank = True
                elif is_last and not read.endswith("\n") and len(read) < limits.LINE_BYTES and _is_partial(line):
                    self._note(f"{path.name} ends with an incomplete line: it is being written, or the node was killed")
                    break  # a running node may add the rest of it now
                else:
                    if not has_header:
                        self._read_header(number, line)
                    has_header = True
                    self._read_line(line)
            self._converted += has_blank or encoding != "utf-8" or text.newlines not in (None, "\n")
        if not has_header and not is_last:
            self._problem("missing", "the file is empty")
            self._expected = []

    def finish(self, first_file: int) -> Report:
        report, self._place = self._report, (None, None)
        for head in (head for head, n in self._heads.items() if not n):
            self._problem(
                "head_not_found",
                f"no line has the hash {head}: the end of the log was removed, or the log was rewritten, unless that "
                "head is of another node or older than the oldest file",
            )
        proven_n = max(self._heads.values(), default=0)
        self._judge_oldest(first_file, proven_n)
        if self._converted:
            self._note(f"the encoding or the line ends of {self._converted} of the files were changed, as by a copy")
        report.proven_n = 0 if report.problem_count else proven_n
        return report

    def _begin_file(self, number: int, path: Path) -> None:
        if self._last_file and number != self._last_file + 1:
            self._place = (None, None)
            self._problem("missing_files", f"missing: {_span(self._last_file + 1, number - 1)}")
            self._expected = []
        self._first_file, self._last_file = self._first_file or number, number
        self._place = (str(path), None)
        self._report.files += 1

    def _read_header(self, number: int, line: bytes) -> None:
        header, stated = header_of(line), head_of(line)
        if header is None or stated is None:
            self._problem("changed", "the first line of the file is missing or damaged")
            return
        if header.format != FORMAT:
            self._problem("wrong_file", f"it has format {header.format}, but this version reads only {FORMAT}")
        if header.file != number:
            self._problem("wrong_file", f"it was written as {file_name(header.file)}")
        if self._owner not in (None, owner := (header.cluster, header.node)):
            self._note(f"from {file_name(number)} on, the log is of node {header.node} of cluster {header.cluster}")
        self._owner = owner
        self._deleted_at.setdefault(header.deleted, stated.n)
        self._expected = self._expected or [Head(stated.n - 1, header.previous)]

    def _read_line(self, line: bytes) -> None:
        report, stated = self._report, head_of(line)
        if stated is None:
            self._problem("changed", "it is not a line of an audit log")
            self._expected = []
            return
        report.lines, report.first_n, report.head = report.lines + 1, report.first_n or stated.n, stated
        if stated.h in self._heads:
            self._heads[stated.h] = stated.n
        if not self._expected or any(hash_of(each.h, line) == stated.h for each in self._expected):
            self._expected = [stated]
            return
        before = self._expected[0]
        if stated.n == before.n + 1:
            self._problem("changed", f"line n={stated.n} does not match its hash")
        elif stated.n > before.n:
            self._problem("missing", f"n={stated.n} follows n={before.n}: lines are missing or were moved")
        else:
            self._problem("out_of_order", f"n={stated.n} follows n={before.n}: lines were added or moved")
        # The next line is sound if this one was added, or if only its hash was changed.
        self._expected = [stated, before, Head(stated.n, hash_of(before.h, line))]

    def _judge_oldest(self, first_file: int, proven_n: int) -> None:
        """Distinguish files that the node has deleted from those that someone else removed."""
        last_absent, deleted = self._first_file - 1, max(self._deleted_at, default=0)
        self._report.deleted_files = deleted
        if first_file > 1:
            self._note(f"not checked: {_span(1, first_file - 1)}")
        if last_absent < first_file:
            return
        if deleted < last_absent:
            absent = _span(max(deleted + 1, first_file), last_absent)
            self._problem(
                "missing_files",
                f"missing, and not deleted by the node: {absent}. For files that you moved, name their folder too, or "
                f"give --first-file {self._first_file}",
            )
            return
        said_at = min(n for number, n in self._deleted_at.items() if number >= last_absent)
        unproven = f"; line n={said_at} says so, which only a newer head proves" if 0 < proven_n < said_at else ""
        self._note(f"deleted by the node because of audit_kept_bytes: {_span(first_file, last_absent)}{unproven}")

    def _problem(self, kind: str, message: str) -> None:
        self._report.problem_count += 1
        if len(self._report.problems) < limits.PROBLEMS_SHOWN:
            self._report.problems.append(Problem(kind, *self._place, message))

    def _note(self, text: str) -> None:
        if len(self._report.notes) < limits.PROBLEMS_SHOWN:
            self._report.notes.append(text)


def _is_partial(line: bytes) -> bool:
    return is_torn(line) and head_of(line) is None


def _span(first: int, last: int) -> str:
    return file_name(first) if first == last else f"{file_name(first)} to {file_name(last)}"
