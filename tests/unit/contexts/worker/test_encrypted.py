"""The worker of an encrypted node: it gets its keys on its pipe, and writes no plain text."""

from __future__ import annotations

import asyncio
import io
import json
import os
import signal
from pathlib import Path

import pycrdt
import pytest

from tallystick._generated.worker_pb2 import Request
from tallystick.errors import TallystickError
from tallystick_node.contexts.documents.database_copy import check_copy
from tallystick_node.contexts.limits import FIRST_WRITER
from tallystick_node.contexts.worker.supervisor import COMMAND
from tallystick_node.contexts.worker.update_quarantine import UpdateQuarantine
from tallystick_node.runtime.real_host import RealHost
from tallystick_node.storage.encryption.data_keys import DataKeys
from tallystick_node.storage.encryption.databases import encrypted_databases
from tallystick_node.storage.encryption.encrypted_file import decrypt
from tallystick_node.storage.encryption.errors import KeyringMissingError
from tests.unit.contexts.worker.helpers import WITHIN_S, merge, running
from tests.unit.contexts.worker.test_with_documents import answered, edit, whole
from tests.unit.storage.encryption.database_helpers import (
    BOTH,
    NEW,
    OLD,
    PLANTED,
    content,
    crashed_database,
    files_with_plain_text,
)
from tests.wait import until


@pytest.mark.slow
async def test_documents_and_their_copy_are_encrypted_also_after_a_crash(tmp_path, monkeypatch):
    monkeypatch.setenv("A_MASTER_KEY", "hidden-master")
    monkeypatch.setenv("VAULT_TOKEN", "hidden-token")
    doc = pycrdt.Doc(client_id=FIRST_WRITER)
    doc.get("entries", type=pycrdt.Map)["k"] = PLANTED
    copy = Request()
    copy.copy_database.file = str(tmp_path / "copy")
    with encrypted_databases(tmp_path, BOTH):
        documents = RealHost(["env:A_MASTER_KEY", None]).open_documents(tmp_path / "contexts", has_peers=False)
        task = asyncio.create_task(documents.run())
        try:
            await answered(documents, edit(doc.get_update(), FIRST_WRITER))
            process = Path(f"/proc/{documents.status.pid}")
            visible = (process / "environ").read_bytes() + (process / "cmdline").read_bytes()
            assert b"PATH=" in visible and b"hidden-" not in visible and NEW.key.hex().encode() not in visible
            os.kill(documents.status.pid, signal.SIGKILL)
            await until(lambda: documents.status.restarts and documents.is_up, "it is started again")
            assert (await whole(documents)).get("entries", type=pycrdt.Map).to_py() == {"k": PLANTED}
            async with asyncio.timeout(WITHIN_S):
                while (await documents.ask(copy)).done.more:
                    pass
            assert "contexts/contexts.db-wal" in content(tmp_path) and files_with_plain_text(tmp_path) == []
        finally:
            task.cancel()
            await asyncio.wait((task,))
        check_copy(tmp_path / "copy")


@pytest.mark.slow
async def test_documents_with_another_key_stop_the_node_and_are_not_renamed(tmp_path):
    crashed_database(tmp_path / "contexts.db", OLD)
    before = content(tmp_path)
    with pytest.raises(KeyringMissingError):
        async with running(tmp_path, command=COMMAND, data_keys=DataKeys((NEW,))):
            pass
    assert content(tmp_path) == {**before, "LOCK": b""}


@pytest.mark.slow
async def test_a_quarantined_update_and_its_record_are_encrypted(tmp_path):
    request = merge(b"abort")
    request.merge.edit.actor = PLANTED
    async with running(tmp_path, data_keys=BOTH) as supervisor:
        async with asyncio.timeout(WITHIN_S):
            while not supervisor.status.set_aside:
                await until(lambda: supervisor.is_up, "the worker is up")
                with pytest.raises(TallystickError):
                    await supervisor.ask(request)
        await until(lambda: supervisor.is_up, "the files are written")
    update, record = (
        decrypt(io.BytesIO(data), lambda _: NEW, name).read()
        for name, data in sorted(content(tmp_path / "aside").items())
    )
    assert update == b"abort" and json.loads(record)["actor"] == PLANTED
    assert [each.hex() for each in UpdateQuarantine(tmp_path, BOTH).sums()] == [json.loads(record)["sha256"]]
