"""`tallystick verify audit`: verifies the audit log of a node."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

import click

from tallystick._common.printable import one_line
from tallystick_node.access.audit.files import FOLDER_NAME, numbered_files
from tallystick_node.access.audit.verify import Report, verify_log
from tallystick_node.cli.errors import CliError, ExitCode
from tallystick_node.cli.output import pluralize, write_json

_FOLDER: Final = click.Path(exists=True, file_okay=False, path_type=Path)
_WITHOUT_HEAD: Final = (
    "Not proven: anyone who can write the files can remove their end, or change them and compute the hashes again. "
    "Give --head with the `head` of an event `audit_head` from a copy of the node's log that is kept elsewhere."
)


def _read_heads(_context: click.Context, _option: click.Parameter, given: tuple[str, ...]) -> tuple[str, ...]:
    heads = tuple(head.strip().lower() for head in given)
    if not all(re.fullmatch("[0-9a-f]{64}", head) for head in heads):
        raise click.BadParameter("it has 64 hex digits: the `head` of an event `audit_head` in the node's log")
    return heads


@click.command("audit")
@click.argument("folders", type=_FOLDER, nargs=-1, required=True, metavar="FOLDER...")
@click.option(
    "--head",
    "heads",
    multiple=True,
    metavar="HASH",
    callback=_read_heads,
    help="A hash from the node's log (event audit_head), which proves the lines up to it. May be repeated.",
)
@click.option("--first-file", type=click.IntRange(min=1), default=1, metavar="NUMBER", help="Ignore older files.")
@click.option("--json", "as_json", is_flag=True, help="JSON output, for programs.")
def verify_audit(folders: tuple[Path, ...], heads: tuple[str, ...], first_file: int, *, as_json: bool) -> None:
    """Verify the audit log of a node, which may be running.

    FOLDER is its audit folder or its data folder; add the folders to which files were moved. Finds changed, missing,
    added and reordered lines, and missing files. The exit code is then 5.
    """
    folders = tuple(map(_audit_folder, folders))
    report = verify_log(folders, heads, first_file)
    if not report.files and not heads:
        where = ", ".join(map(str, folders))
        advice = "Name the node's audit_folder; the node needs `audit = true`. Unpack compressed files first."
        raise CliError(f"no files of an audit log to verify in {where}", ExitCode.USAGE, advice)
    if as_json:
        write_json(_as_json(report))
    else:
        _print(report)
    if report.problem_count:
        advice = "Keep the files as they are, and find out who could write them."
        raise CliError(f"the audit log has {pluralize(report.problem_count, 'problem')}", ExitCode.CORRUPT, advice)


def _audit_folder(folder: Path) -> Path:
    inner = folder / FOLDER_NAME
    return inner if inner.is_dir() and not numbered_files(folder) else folder


def _as_json(report: Report) -> dict[str, object]:
    return {
        "valid": not report.problem_count,
        "files": report.files,
        "lines": report.lines,
        "first_n": report.first_n,
        "last_n": report.head.n,
        "head": report.head.h,
        "proven_n": report.proven_n,
        "deleted_files": report.deleted_files,
        "problem_count": report.problem_count,
        "problems": [problem._asdict() for problem in report.problems],
        "notes": report.notes,
    }


def _print(report: Report) -> None:
    for problem in report.problems:
        place = "".join(f"{part}:" for part in (problem.file, problem.line) if part is not None)
        click.echo(one_line(f"{place} {problem.message}".lstrip()))
    if hidden := report.problem_count - len(report.problems):
        click.echo(f"and {hidden} more")
    for note in report.notes:
        click.echo(one_line(f"note: {note}"))
    if report.problem_count:
        return
    counts = f"{pluralize(report.lines, 'line')} in {pluralize(report.files, 'file')}"
    click.echo(f"valid; {counts}, n={report.first_n} to {report.head.n}, head {report.head.h}")
    if not report.proven_n:
        click.echo(_WITHOUT_HEAD)
    elif later := report.head.n - report.proven_n:
        click.echo(
            f"Proven up to n={report.proven_n}. Only a newer head proves the {pluralize(later, 'line')} after it."
        )
    else:
        click.echo(f"Proven up to n={report.proven_n}, the last line. Only a newer head shows whether more followed.")
