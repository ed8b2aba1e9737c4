"""Backups, erasures, changes of keys and replacements of nodes, one after the other on the same encrypted data."""

from __future__ import annotations

import asyncio
import gzip
import os
import shutil
from contextlib import suppress

import pytest

from tallystick import NotFound, RetentionPolicy, TallystickError, ops
from tallystick.testing.wait import eventually
from tallystick_node.storage.encryption.folder import key_ids_of_files
from tests.cluster.encryption.test_encrypted_backups import cli
from tests.cluster.harness.backup import restore_words
from tests.cluster.harness.encryption import make_keys, set_keys
from tests.cluster.harness.members import CHANGE_S, wait_version
from tests.cluster.harness.planted import contains, files_with, new_secret
from tests.cluster.harness.snapshots import at_once
from tests.support.key_services import vault  # noqa: F401 - a fixture

# ruff: noqa: F811 - fixtures


def at(cluster, keys):
    return ("-e", ",".join(cluster.endpoints), *keys.tls_flags)


async def is_in_backup(secret, backup, key):
    plain = backup.with_name(f"{new_secret()}.tar")
    await cli("keys", "open", backup, plain, key)
    return contains(plain.read_bytes(), secret)


@pytest.mark.long
async def test_backups_with_a_key_in_vault_outlast_changes_of_all_keys(tmp_path, keys, vault):
    mount, token_file = vault.mount("transit"), tmp_path / "token"
    vault.call("POST", f"{mount}/keys/node")
    policy = {f"{mount}/{operation}/node": ["update"] for operation in ("encrypt", "decrypt")}
    token_file.write_text(vault.token_for(policy))
    in_vault = f"vault:{mount}/node?address={vault.url}&token_file={token_file}"
    old_key, newer = f"--encryption-key={in_vault}", make_keys(tmp_path / "newer")
    secret, before, after = new_secret(), tmp_path / "before.tar", tmp_path / "after.tar"
    cluster = keys.cluster(tmp_path / "first", node_ids="a", contexts=False)
    set_keys(cluster, "a", (old_key, f"--recovery-key={keys.public}"))
    async with cluster, cluster.connect(timeout_s=CHANGE_S) as client:
        await client.agent("person").append(ops.set("/note", secret))
        await client.agent("other").append(ops.set("/n", 1))
        vault.call("POST", "auth/token/revoke", {"token": token_file.read_text()})
        await cli("backup", before, *at(cluster, keys))  # a running node needs no valid token
        assert (await client.agent("person").erase()).is_complete
        assert "refused the token" in (await cli("verify", "backup", before, old_key, code=3)).output
        token_file.write_text(vault.token_for(policy))

        await cluster.stop("a")
        vault.call("POST", f"{mount}/keys/node/rotate")
        await cli("keys", "rotate", tmp_path / "first/a", old_key, f"--recovery-key={keys.public}")
        assert await is_in_backup(secret, before, old_key)
        vault.call("POST", f"{mount}/keys/node/config", {"min_decryption_version": 2})
        assert "min_decryption_version" in (await cli("verify", "backup", before, old_key, code=3)).output
        await cli("verify", "backup", before, old_key, f"--recovery-key={keys.private}")

        set_keys(cluster, "a", (*newer.flags, f"--encryption-old-key={in_vault}"))
        await cluster.start("a")
        await cli("backup", after, *at(cluster, keys))
    assert cluster.nodes["a"].log_text().count('"erasure_finished"') == 1, "a conversion repeats no erasure"
    for former in (old_key, f"--recovery-key={keys.private}"):
        await cli("verify", "backup", after, former, code=1)
    assert not await is_in_backup(secret, after, f"--recovery-key={newer.private}")

    vault.call("POST", f"{mount}/keys/node/config", {"min_decryption_version": 1})
    restored = newer.cluster(tmp_path / "second", node_ids="a", cluster_id="second", contexts=False)
    await cli(*restore_words(before, restored, "a"), code=1)
    await cli(*restore_words(before, restored, "a"), f"--backup-key={in_vault}")
    async with restored, restored.connect(timeout_s=CHANGE_S) as client:
        assert (await client.agent("person").read()).state == {"note": secret}
        assert (await client.agent("person").erase()).is_complete
        assert (await client.agent("other").read()).state == {"n": 1}
        await cli("backup", tmp_path / "again.tar", *at(restored, newer))
    assert not await is_in_backup(secret, tmp_path / "again.tar", f"--encryption-key={newer.setting}")


@pytest.mark.long
async def test_nodes_that_were_replaced_or_joined_by_themselves_are_encrypted_and_erase(tmp_path, keys):
    secret = new_secret()
    cluster = keys.cluster(tmp_path, contexts=False, flags=["--auto-join"])
    async with cluster, cluster.connect(timeout_s=CHANGE_S) as client:
        for name in ("first", "second", "kept"):
            await client.agent(name).append(ops.set("/note", secret))
        await wait_version(cluster, 4)
        assert (await client.agent("first").erase()).is_complete
        await cluster.stop("c")
        shutil.rmtree(tmp_path / "c")
        await cluster.start("c")

        async def votes():
            has_joined = "cluster_joined" in cluster.nodes["c"].log_text()
            return has_joined and not any(member.is_learner for member in await client.members.list())

        await eventually(votes, within_s=CHANGE_S, what="c votes")
        await cli("member", "replace", "b", "--yes", f"--timeout={CHANGE_S}", *at(cluster, keys))
        done = await client.agent("second").erase()
        assert (done.finished, [each.kind for each in done.leftovers]) == (("a", "b", "c"), ["replaced_folder"])
        await cli("verify", "folder", done.leftovers[0].location, f"--encryption-key={keys.setting}")
        cluster.kill("a", "b", "c")
        await cluster.start("b", "c")
        assert (await client.agent("kept").read()).state == {"note": secret}
        with pytest.raises(NotFound):
            await client.agent("second").read()
    assert files_with(secret, tmp_path) == []
    key_ids = [set(key_ids_of_files(tmp_path / name).values()) for name in "abc"]
    assert len(set.union(*key_ids) - {None}) == sum(map(len, key_ids)) == 3


@pytest.mark.long
async def test_the_next_leader_finishes_the_encrypted_archive_of_a_killed_one(tmp_path, keys):
    secret, cold, other = new_secret(), tmp_path / "cold", make_keys(tmp_path / "other")
    cold.mkdir()
    cluster = keys.cluster(tmp_path, contexts=False, flags=["--archive", f"cold={cold}"])
    for node_id in "bc":
        set_keys(cluster, node_id, (f"--encryption-key={other.setting}", f"--recovery-key={keys.public}"))
    async with cluster, cluster.connect(timeout_s=CHANGE_S) as client:

        async def archive():
            return [done.failure async for done in client.retention.run() if done.failure]

        for _ in range(12):
            await client.agent("a").record("file", await client.payloads.put(os.urandom(200_000) + secret.encode()))
        await client.agent("a").record("note", secret)
        await client.agent("a").append(ops.set("/n", 1))
        await client.retention.set(RetentionPolicy(max_mutations=1, archive="cold"))
        await client.members.transfer_leadership("a")
        interrupted = asyncio.ensure_future(archive())
        await asyncio.sleep(0)
        assert await at_once(lambda: any(cold.rglob("*.manifest.enc")), lambda: cluster.kill("a"), within_s=CHANGE_S)
        with suppress(TallystickError):
            await interrupted
        assert await archive() == []
    assert files_with(secret, tmp_path) == []
    logs, recovery = sorted(cold.rglob("[!.]*.gz.enc")), f"--recovery-key={keys.private}"
    await cli("verify", "export", *logs, "--payloads", cold, recovery)
    assert contains(gzip.decompress((await cli("keys", "open", logs[-1], recovery)).stdout_bytes), secret)
    assert len(list(cold.rglob("[!.]*.manifest.enc"))) == 12
    await cli("verify", "export", *logs, "--payloads", cold, f"--encryption-key={other.setting}", code=1)
