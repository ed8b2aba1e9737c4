"""A folder whose node starts slowly, or must not start."""

from __future__ import annotations

import asyncio
import fcntl
import shutil
from pathlib import Path

import pytest

import tallystick
from tallystick import ops
from tallystick._connection.folder import endpoint
from tallystick._connection.folder.files import START_NAME, prepare_folder
from tallystick._connection.folder.lock_file import LockFile
from tests.cluster.harness.backup import tallystick as command


def begin_elsewhere(folder: Path) -> LockFile:
    """Takes the lock of a program that starts the node, so that the start lasts until it is closed."""
    prepare_folder(folder)
    starter = LockFile(folder / START_NAME)
    assert starter.try_lock(fcntl.LOCK_EX)
    return starter


async def test_the_first_calls_wait_for_the_start_beyond_their_timeout(tmp_path: Path) -> None:
    starter = begin_elsewhere(tmp_path / "agents")
    async with tallystick.connect(tmp_path / "agents", timeout_s=15.0) as client:

        async def read_context() -> object:
            async with client.context("plan") as plan:
                return plan.to_json()

        calls = asyncio.gather(
            client.agent("x").append(ops.set("/n", 1)), client.agent("y").get_state(), read_context()
        )
        done, _ = await asyncio.wait([calls], timeout=16.0)
        starter.close()
        assert not done
        written, state, content = await calls
        assert (written.seq, state, content) == (1, {}, {})


async def test_a_start_that_never_ends_fails_the_call(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(endpoint, "START_S", 0.5)
    starter = begin_elsewhere(tmp_path / "agents")
    async with tallystick.connect(tmp_path / "agents", timeout_s=0.5) as client:
        with pytest.raises(tallystick.Unavailable):
            await client.agent("x").get_state()
    starter.close()


async def test_a_folder_without_its_contexts_is_neither_opened_nor_restored(tmp_path: Path) -> None:
    folder = tmp_path / "agents"
    async with tallystick.connect(folder, timeout_s=60.0) as client, client.context("plan") as plan:
        plan.list("findings").append("one")
    shutil.rmtree(folder / "data" / "contexts")
    async with tallystick.connect(folder, timeout_s=60.0) as client:
        with pytest.raises(tallystick.Corrupt, match=r"contexts\.db"):
            await client.agent("x").get_state()
    refused = await command("restore", folder / "data", "--store", tmp_path / "restored", check=False)
    assert refused.returncode == 5
