"""Locks that show whether the holder of a lease is alive."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tallystick._connection.folder import holders
from tallystick._connection.folder.holders import HolderLocks

HOLD = """
import sys, pathlib
from tallystick._connection.folder.holders import HolderLocks
locks = HolderLocks(pathlib.Path(sys.argv[1]))
locks.add("ann")
locks.add("bob")
locks.remove("bob")
print("held", flush=True)
sys.stdin.read()
"""


def test_the_holder_of_a_killed_program_is_dead(tmp_path: Path) -> None:
    with subprocess.Popen(
        [sys.executable, "-c", HOLD, str(tmp_path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as program:
        assert program.stdout is not None
        program.stdout.readline()
        locks = HolderLocks(tmp_path)
        assert not locks.is_dead("ann")
        assert locks.is_dead("bob")
        program.kill()
        program.wait()
        assert locks.is_dead("ann")
        locks.close()


def test_two_clients_of_one_program_see_each_other(tmp_path: Path) -> None:
    first, second = HolderLocks(tmp_path), HolderLocks(tmp_path)
    first.add("ann")
    assert not first.is_dead("ann")
    assert not second.is_dead("ann")
    second.close()
    assert not first.is_dead("ann")
    first.close()
    assert HolderLocks(tmp_path).is_dead("ann")


def test_a_holder_that_has_declared_no_lock_is_never_dead(tmp_path: Path) -> None:
    locks = HolderLocks(tmp_path)
    assert not locks.is_dead("a program in another language")
    (tmp_path / "holders.lock").write_bytes(b"\xff" * 600_000)
    assert not locks.is_dead("a program in another language")

    locks.add("ann")
    locks.remove("ann")
    assert locks.is_dead("ann")
    locks.close()


def test_a_full_table_keeps_the_entries_of_living_holders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(holders, "DECLARED_HOLDERS", 8)
    first, second = HolderLocks(tmp_path), HolderLocks(tmp_path)
    first.add("long-lived")
    for number in range(50):
        second.add(f"brief {number}")
        second.remove(f"brief {number}")
    first.close()

    assert second.is_dead("long-lived") and second.is_dead("brief 49")
    assert (tmp_path / "holders.lock").stat().st_size == 64
    second.close()
