"""The node's and the kit's side of a machine with faults, together, on real files."""

from __future__ import annotations

import errno
import re
import shutil
import time
from contextlib import closing
from pathlib import Path

import pytest

import tallystick_node
from tallystick.testing.node_machine import VARIABLE, NodeMachine
from tallystick_node.cli.fault_host import FaultHost
from tallystick_node.config.values import ConfigError
from tallystick_node.config.variable_checks import check_names, unknown_names
from tallystick_node.storage.errors import DiskFullError
from tallystick_node.storage.state.database import Database
from tests.unit.storage.state.helpers import append, set_op


@pytest.fixture
def journal(tmp_path):
    folder = tmp_path / "data" / "journal"
    folder.mkdir(parents=True)
    return folder


@pytest.fixture
def machine(tmp_path, journal):
    return NodeMachine(tmp_path / "machine", journal.parent)


@pytest.fixture
def host(machine, journal):
    return FaultHost(Path(machine.prepare()[VARIABLE]), journal.parent)


def test_the_variable_is_known_and_must_name_a_folder_of_the_kit(tmp_path):
    check_names({VARIABLE: "x"})
    assert unknown_names({VARIABLE: "x"}) == []
    with pytest.raises(ConfigError, match="only for the test kit"):
        FaultHost(tmp_path, tmp_path)


def test_only_the_wall_clock_jumps(machine, host, caplog):
    machine.set_clock(-86_400)
    assert host.unix_ms() / 1000 == pytest.approx(time.time() - 86_400, abs=600)
    assert host.clock() == pytest.approx(time.monotonic(), abs=600)
    assert [record.event for record in caplog.records] == ["test_machine_changed"]


def test_the_known_files_alone_read_the_wall_clock_past_the_host():
    root = Path(tallystick_node.__file__).parent
    reads = re.compile(r"time\.time(_ns)?\b|datetime\.(utc)?now\b|GetCurrentTime")
    found = {path.relative_to(root).as_posix() for path in root.rglob("*.py") if reads.search(path.read_text())}
    assert {name for name in found if not name.startswith(("cli/", "console/", "sim/"))} == {
        "runtime/real_host.py",
        "access/audit/lines.py",  # the times of the audit log
        "access/audit/log.py",
        "access/authentication.py",  # defaults, which a node replaces by cluster time
        "access/guard.py",
        "backups/keys.py",  # the age of data keys that a command makes
        "storage/identity.py",  # `created`, which nothing reads
    }


def test_the_journal_uses_up_the_room_and_gives_it_back(machine, host, journal):
    (journal / "old").write_bytes(bytes(50))
    machine.set_room(10)
    with closing(host.files.open_append(journal / "new")) as file:
        file.write(bytes(6))
        with pytest.raises(DiskFullError) as full:
            file.write(bytes(5))
        assert full.value.errno == errno.ENOSPC
        file.write(bytes(4))
        assert host.files.free_bytes(journal.parent) == 0
        with closing(host.files.open_append(journal.parent / "other")) as other:
            other.write(bytes(100))
        host.files.remove(journal / "old")
        assert host.files.free_bytes(journal.parent) == 50
        machine.set_room(None)
        file.write(bytes(100))
    machine.set_room(1 << 70)
    assert host.files.free_bytes(journal.parent) < 1 << 70


def test_a_power_cut_leaves_the_synced_part_of_a_segment(machine, host, journal):
    (journal / "older").write_bytes(b"an older segment")
    with closing(host.files.open_append(journal / "one.new")) as file:
        file.write(b"synced")
        file.fdatasync()
        host.files.replace(journal / "one.new", journal / "one")
        machine.lose_unsynced()
        assert (journal / "one").read_bytes() == b"synced"
        file.truncate(4)
        host.files.open_append(journal / "two.new").close()
        file.write(b" and not synced")
    machine.lose_unsynced()
    assert (journal / "one").read_bytes() == b"sync"
    assert (journal / "older").read_bytes() == b"an older segment"


def test_a_power_cut_ignores_the_record_of_an_earlier_file_with_the_same_inode(machine, host, journal):
    with closing(host.files.open_append(journal / "one")) as file:
        file.fdatasync()
    (journal / "one").write_bytes(b"another file")
    host.files.open_append(journal / "one").close()
    machine.lose_unsynced()
    assert (journal / "one").read_bytes() == b"another file"


def test_data_from_before_a_start_counts_as_synced(machine, host, journal):
    with closing(host.files.open_append(journal / "one")) as file:
        file.write(b"killed")
    machine.prepare()
    machine.lose_unsynced()
    assert (journal / "one").read_bytes() == b"killed"


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize(
    ("checkpoints", "in_index", "left"),
    [
        ((), None, 0),
        ((10, 20), None, 20),
        ((10, 30), None, 30),
        pytest.param((10, 20), (96, bytes(4)), 20, id="a checkpoint did not finish"),
        pytest.param((10, 20), (0, bytes(136)), 30, id="the index is being rebuilt"),
    ],
)
def test_a_power_cut_leaves_the_database_of_its_last_checkpoint(tmp_path, journal, checkpoints, in_index, left):
    killed = tmp_path / "killed"
    with closing(Database.open(journal.parent / "state.db")) as database:
        for index in range(1, 31):
            database.apply([(index, 1, [append([set_op("/n", str(index))], key=f"k{index}")], None)])
            if index in checkpoints:
                before_checkpoint = database.path.read_bytes()
                database.checkpoint()
        assert database.durable_index <= left
        shutil.copytree(journal.parent, killed)
    if in_index is not None:
        (killed / "state.db").write_bytes(before_checkpoint)
        with (killed / "state.db-shm").open("r+b") as file:
            file.seek(in_index[0])
            file.write(in_index[1])
    NodeMachine(tmp_path / "machine", killed).lose_unsynced()
    with closing(Database.open(killed / "state.db")) as database:  # verifies all of it
        assert database.applied_index == left
