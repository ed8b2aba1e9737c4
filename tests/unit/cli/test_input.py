"""Values, times, files and modules as people give them to commands, and output on terminals without UTF-8."""

from __future__ import annotations

import json
import logging
import os
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

import click
import pytest

from tallystick._common.printable import one_line
from tallystick._model.json import clock
from tallystick.schemas import Upcaster
from tallystick_node.cli import json_input
from tallystick_node.cli.agent.edit import _from_file
from tallystick_node.cli.errors import CliError, ExitCode
from tallystick_node.cli.json_input import read_json, read_value
from tallystick_node.cli.output import relative, time_cell
from tallystick_node.cli.python_objects import load_upcasters
from tallystick_node.cli.schema import _schema
from tallystick_node.cli.units import find_time
from tallystick_node.cli.whole_file import replacing
from tallystick_node.runtime.logs import TextFormatter


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("7", (7, True)),
        ('{"a": [1.5]}', ({"a": [1.5]}, True)),
        ('"9400111899223197428490"', ("9400111899223197428490", True)),
        ("{status: open}", ("{status: open}", False)),
        ("two words", ("two words", False)),
    ],
)
def test_a_value_is_json_or_text(text: str, value: object) -> None:
    assert read_value(text) == value


def test_an_integer_beyond_64_bits_is_refused() -> None:
    for read in (
        lambda: read_value("9400111899223197428490"),
        lambda: read_json(b'{"a": 9400111899223197428490}', "f"),
    ):
        with pytest.raises(CliError, match="9400111899223197428490 does not fit into 64 bits"):
            read()


def test_json_files_in_other_encodings() -> None:
    text = '{"title": "café"}'
    assert read_json(text.encode("utf-16"), "schema.json") == read_json(text.encode("utf-8-sig"), "schema.json")
    with pytest.raises(CliError, match=r"schema\.json: it is not UTF-8 text"):
        read_json(text.encode("cp1252"), "schema.json")


def test_a_value_is_no_schema(tmp_path: Path) -> None:
    file = tmp_path / "value.json"
    for document, is_schema in (({"goal": "ship"}, False), ({"type": "object"}, True), ({}, True), (True, True)):
        file.write_text(json.dumps(document))
        with file.open("rb") as opened:
            if is_schema:
                assert _schema(opened, None) == document
                continue
            with pytest.raises(CliError, match="no keyword of JSON Schema"):
                _schema(opened, None)


@pytest.mark.parametrize(
    ("text", "hour", "minute"),
    [
        ("2026-01-05T18:35", 18, 35),
        ("2026-01-05 18:35:00.5", 18, 35),
        ("2026-01-05T18:35Z", 18, 35),
        ("2026-01-05T18:35+02:00", 16, 35),
        ("20260105T183500", 18, 35),
        ("2026-01-05T18", 18, 0),
        ("2026-01-05", 0, 0),
        ("2026-W02-1", 0, 0),
    ],
)
def test_times_in_iso_8601(text: str, hour: int, minute: int) -> None:
    found = find_time(text)
    assert found is not None
    assert found.astimezone(UTC).replace(second=0, microsecond=0) == datetime(2026, 1, 5, hour, minute, tzinfo=UTC)


@pytest.mark.parametrize(
    "text", ["2026-01-05 18.35", "2026-01-05_18-05", "2026-01-05 18-05", "yesterday", "2026-13-05"]
)
def test_what_python_reads_as_another_time_is_none(text: str) -> None:
    assert find_time(text) is None


def test_upcasters_of_a_file(tmp_path: Path) -> None:
    file = tmp_path / "upcasters_of_this_test.py"
    file.write_text(
        "from tallystick.schemas import upcaster\n\n"
        "@upcaster('state of planner-', from_version=1)\ndef same(state):\n    return state\n"
    )
    for text in (str(file), f"{file}:same"):
        (found,) = load_upcasters(text)
        assert isinstance(found, Upcaster)
    with pytest.raises(click.BadParameter, match=r"there is no file .*missing\.py"):
        load_upcasters(str(tmp_path / "missing.py"))


def test_a_line_stays_one() -> None:
    assert one_line("a\r\nb\x1b") == r"a\r\nb\x1b"


def test_output_on_a_terminal_without_utf8() -> None:
    """Text has escapes for missing characters, and JSON stays JSON."""
    program = (
        "import sys, types, click; from tallystick_node import cli; from tallystick_node.cli.output import write_json\n"
        "@click.command()\ndef say():\n    click.echo('né 🙂'); write_json({'a': 'né 🙂'}, indent=False)\n"
        "cli._COMMANDS['say'] = ''; sys.modules['tallystick_node.cli.say'] = types.SimpleNamespace(say=say)\n"
        "cli.main(['say'])"
    )
    environment = {**os.environ, "PYTHONIOENCODING": "latin-1"}
    ran = subprocess.run([sys.executable, "-c", program], env=environment, capture_output=True, check=False)
    text, record = ran.stdout.decode("latin-1").splitlines()
    assert text == r"né \U0001f642"
    assert json.loads(record) == {"a": "né 🙂"}


def test_a_time_may_be_an_age() -> None:
    before = datetime.now(UTC)
    found = find_time("90m ago")
    assert found is not None and before <= found + timedelta(minutes=90) <= datetime.now(UTC)
    assert [find_time(text) for text in ("90m", "1y ago", "999999999w ago")] == [None] * 3


@pytest.mark.parametrize(
    ("age_s", "shown"),
    [(0.4, "now"), (119, "119s ago"), (120, "2m ago"), (47 * 3600, "47h ago"), (9e6, "104d ago"), (-30, "in 30s")],
)
def test_relative_times(age_s: float, shown: str) -> None:
    now = datetime(2026, 1, 31, tzinfo=UTC)
    assert relative(now - timedelta(seconds=age_s), now) == shown


def test_only_terminals_get_relative_times(monkeypatch: pytest.MonkeyPatch) -> None:
    time = datetime.now(UTC) - timedelta(days=3)
    monkeypatch.setattr(sys.stdout, "isatty", lambda: False)
    assert time_cell(time).plain == clock(time)
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert time_cell(time).plain == "3d ago"


def test_an_edited_state_is_read_like_other_json(tmp_path: Path) -> None:
    file = tmp_path / "state.json"
    file.write_text('{"name": "Zoë"}', "utf-16")
    assert _from_file(file) == {"name": "Zoë"}
    for text in ("", '{"id": 9400111899223197428490}'):
        file.write_text(text)
        with pytest.raises(CliError, match="the new state"):
            _from_file(file)


def test_an_endless_file_is_refused_with_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(json_input, "FILE_BYTES", 1024)
    with pytest.raises(CliError, match=r"1\.0 KiB"), Path("/dev/zero").open("rb") as file:
        _schema(file, None)
    with pytest.raises(CliError, match=r"1\.0 KiB"):
        _from_file(Path("/dev/zero"))


def test_a_file_is_replaced_where_renaming_does_not_do_that(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (file := tmp_path / "export").write_text("old")
    monkeypatch.setattr(os, "rename", lambda *_: pytest.fail("on Windows, this raises FileExistsError"))
    with replacing(file) as out:
        out.write(b"new")
    assert file.read_text() == "new"


def test_stored_text_cannot_forge_a_line_of_an_error_or_a_log(capsys: pytest.CaptureFixture[str]) -> None:
    CliError("step 'a\ntallystick: done' failed", ExitCode.REFUSED).show()
    assert capsys.readouterr().err == "tallystick: step 'a\\ntallystick: done' failed\n"
    assert (
        TextFormatter()
        .format(logging.makeLogRecord({"name": "guard", "msg": "refused", "actor": "a\nb"}))
        .endswith("actor=a\\nb")
    )


@pytest.mark.parametrize("read", [read_value, lambda text: read_json(text.encode(), "state.json")])
def test_a_repeated_key_is_refused_and_named(read):
    with pytest.raises(CliError, match="'limit'"):
        read('{"plan": {"limit": 100, "name": "Ann", "limit": 5}}')
