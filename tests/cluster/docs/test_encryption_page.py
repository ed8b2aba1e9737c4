"""docs/operations/encryption.md from top to bottom, on one node: switch on, change, rotate, recover, switch off."""

from __future__ import annotations

import shutil

import pytest

from tallystick import Invalid, ops
from tests.cluster.harness.cluster import Cluster
from tests.cluster.harness.docs import ENCRYPTION_PAGE, Reader, blocks
from tests.cluster.harness.encryption import set_keys
from tests.cluster.harness.planted import files_with, new_secret


@pytest.mark.long
async def test_a_reader_follows_the_page_and_loses_no_data(tmp_path):
    secret, data, reader = new_secret(), tmp_path / "data", Reader("", tmp_path)
    steps = iter(blocks(ENCRYPTION_PAGE))

    async def follow(*texts):
        for text in texts:
            block = next(steps)
            assert text in block.text
            await reader.run_block(ENCRYPTION_PAGE, block, {})

    async def start_and_stop(**folders):
        flags = [f"--{name.replace('_', '-')}=file:{tmp_path / at}/master.key" for name, at in folders.items()]
        set_keys(cluster, "a", flags and [*flags, f"--recovery-key={tmp_path}/keys/recovery.pub"])
        await cluster.start("a")
        async with cluster.connect() as client:
            assert (await client.agent("x").read()).state == {"secret": secret}
            if folders:  # it has no TLS
                with pytest.raises(Invalid, match="needs TLS"):
                    await client.members.add("b", client_endpoint="127.0.0.1:1", peer_endpoint="127.0.0.1:2")
        assert await cluster.stop("a") == 0
        assert bool(files_with(secret, data)) == (not folders)

    async with Cluster(tmp_path, node_ids=["a"], data_folders={"a": data}, contexts=False) as cluster:
        async with cluster.connect() as client:
            await client.agent("x").append(ops.set("/secret", secret))
        await cluster.stop("a")
        await follow("keys new", "encryption_key")
        await start_and_stop(encryption_key="keys")
        await follow("keys show", "--only master", "encryption_old_key")
        await start_and_stop(encryption_key="keys-2", encryption_old_key="keys")
        await follow("keys rotate")

        for folder in ("keys", "keys-2"):
            (tmp_path / folder / "master.key").unlink()
        shutil.copy(data / "keyring.json", tmp_path)
        await follow("keys recover")
        shutil.copy(tmp_path / "keyring.json", data)
        await start_and_stop(encryption_key="keys-3")
        assert (data / "keyring.json.old").read_text() == (data / "keyring.json").read_text()

        await follow("keys plain")
        await start_and_stop()
    assert next(steps, None) is None
