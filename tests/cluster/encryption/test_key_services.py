"""Real nodes with master keys in real services, and an erased subject in a restored backup."""

from __future__ import annotations

import asyncio
import shutil
from urllib.parse import quote

import psutil
import pytest

import tallystick
from tallystick import ops
from tallystick._common.encryption.key_services import ServiceDownError, VaultService
from tallystick.errors import NotFound, Reason
from tallystick.secrets import FolderKeys
from tallystick.sync import connect as connect_blocking
from tallystick_node.storage.encryption.errors import KeyUnavailableError
from tallystick_node.storage.encryption.master_keys import open_master_key
from tests.cluster.harness.backup import back_up, restored
from tests.cluster.harness.backup import tallystick as command
from tests.cluster.harness.cluster import Cluster
from tests.cluster.harness.encryption import set_keys
from tests.cluster.harness.planted import contains, files_with, new_secret
from tests.support.key_services import AwsServer, VaultServer, softhsm  # noqa: F401 - a fixture
from tests.wait import until

# ruff: noqa: F811 - fixtures


@pytest.mark.long
async def test_a_node_moves_through_all_services_and_needs_them_only_to_start(keys, softhsm, tmp_path, monkeypatch):
    softhsm.new_key("of the node")
    with VaultServer(tmp_path / "vault", tls=True) as vault, AwsServer() as aws:
        aws.use(monkeypatch)
        mount = vault.mount("transit")
        vault.call("POST", f"{mount}/keys/node")
        with pytest.raises(KeyUnavailableError, match="cannot verify the certificate"):
            open_master_key(f"vault:{mount}/node?address={vault.url}", {"VAULT_TOKEN": vault.token}).wrap(bytes(32))
        arn = aws.client("kms").create_key()["KeyMetadata"]["Arn"]
        in_token = f"pkcs11:token={quote(softhsm.label)};object=of%20the%20node?module-path={softhsm.library}"
        in_token += "&pin-source=env:HSM_PIN"
        in_aws, in_vault = f"aws-kms:{arn}?endpoint={aws.url}", f"vault:{mount}/node"
        credentials = (vault.token, softhsm.pin, aws.environment["AWS_SECRET_ACCESS_KEY"])
        environment = {"VAULT_ADDR": vault.url, "VAULT_CACERT": str(vault.ca), "VAULT_TOKEN": vault.token}
        cluster = Cluster(tmp_path / "nodes", node_ids="a", environment={**environment, "HSM_PIN": softhsm.pin})

        def use(setting, *old):
            flags = [f"--encryption-key={setting}", f"--recovery-key={keys.public}"]
            set_keys(cluster, "a", [*flags, *(f"--encryption-old-key={each}" for each in old)])

        async def write(count):
            async with cluster.connect() as client:
                await client.agent("one").append(ops.set(f"/{count}", count))
                assert len((await client.agent("one").read()).state) == count

        use(in_token)
        async with cluster:
            await write(1)
            await _check_worker_lacks(cluster, credentials)
            for count, (setting, old, service) in enumerate(((in_aws, in_token, None), (in_vault, in_aws, aws)), 2):
                await cluster.stop("a")
                use(setting, old)
                await cluster.start("a")
                if service:
                    service.stop()
                await write(count)
            vault.call("POST", "sys/seal")
            with pytest.raises(ServiceDownError, match="503"):
                VaultService(vault.url, token=vault.token, ca=vault.ca).request("GET", "secret/data/any", 30)
            vault.stop()
            await write(4)
            await cluster.stop("a")
            use(in_vault)
            await _check_stops_while_waiting(cluster)
    assert not any(files_with(each, tmp_path / "nodes") for each in credentials)


async def _check_worker_lacks(cluster, credentials):
    async with cluster.connect() as client:
        await client.create_context("plan")
    workers = psutil.Process(cluster.nodes["a"].pid).children()
    assert workers
    assert not any(contains(str(worker.environ()), each) for worker in workers for each in credentials)


async def _check_stops_while_waiting(cluster):
    node = cluster.nodes["a"]
    node.start()
    await until(lambda: "waiting_for_key_service" in cluster.log_tails(), within_s=50)
    assert await cluster.stop("a") == 0


@pytest.mark.long
async def test_an_erased_subject_cannot_be_read_from_an_older_backup(tmp_path):
    folder, backup, address = tmp_path / "subject-keys", tmp_path / "backup", new_secret()
    async with Cluster(tmp_path / "first", node_ids="a", contexts=False) as cluster:
        async with tallystick.connect(cluster.endpoints, secrets=[FolderKeys(folder)]) as client:
            for name, value in (("customer-812", address), ("customer-9", b"kept")):
                await client.agent("crm").append(
                    ops.set(f"/{name[-1]}", await client.secrets.seal(value, subject=name))
                )
        await back_up(cluster, backup)
    copy = shutil.copytree(folder, tmp_path / "copy-of-keys")
    await command("subject", "erase", "customer-812", f"--keys-folder={folder}", "--yes")

    def read(endpoints, keys_folder, **options):
        with connect_blocking(endpoints, secrets=[FolderKeys(keys_folder)]) as client:
            return client.secrets.unseal(client.agent("crm").read().state, **options)

    async with await restored(tmp_path / "second", backup, "a") as cluster:
        with pytest.raises(NotFound) as caught:
            await asyncio.to_thread(read, cluster.endpoints, folder)
        assert caught.value.reason == Reason.SUBJECT_ERASED
        state = await asyncio.to_thread(read, cluster.endpoints, folder, mark_erased=True)
        assert state == {"2": {"$erased": True}, "9": b"kept"}
        assert (await asyncio.to_thread(read, cluster.endpoints, copy))["2"] == address, "only the key was missing"
    assert not files_with(address, tmp_path) and not files_with("customer-812", tmp_path)
