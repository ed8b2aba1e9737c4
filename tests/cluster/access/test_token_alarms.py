"""What operators learn about tokens that don't work: from the status, and from the audit log."""

from __future__ import annotations

import time

import pytest

from tallystick import Denied
from tests.cluster.harness.access import AccessCluster
from tests.cluster.harness.issuer import AUDIENCE, ISSUER, SigningKey, key_set
from tests.cluster.harness.tokens import entries, new_token
from tests.unit.access.audit.helpers import lines
from tests.wait import until


async def test_missing_keys_raise_an_alarm_and_expired_tokens_are_audited_by_name(tmp_path):
    key, file, token = SigningKey("one"), tmp_path / "jwks.json", new_token("bob", -1)
    flags = ["--audit", f"--jwt-issuer={ISSUER}", f"--jwt-audience={AUDIENCE}", f"--jwt-keys={file}"]
    async with AccessCluster(tmp_path, node_ids=["a"], flags=flags, contexts=False, token_ports=True) as cluster:

        async def alarms():
            return (await cluster.status("a")).alarm_reasons

        async def has_none():
            return not await alarms()

        assert "jwks.json" in (await until(alarms))["JWT_KEYS"]
        file.write_bytes(key_set(key))
        await until(has_none)

        await cluster.set_rules(tokens=entries(token))
        ended = time.time() - 100
        forged = SigningKey("one").sign(sub="eve", exp=ended)
        for text in (token.text, key.sign(exp=ended), forged):
            async with cluster.connect_with(text) as client:
                with pytest.raises(Denied):
                    await client.access.whoami()
        await cluster.stop("a")
    refused = {(line["who"], line["by"], line["why"]) for line in lines(tmp_path / "a" / "audit") if "why" in line}
    assert refused == {
        ("bob", f"token:{token.token_id}", "expired"),
        ("oidc:ann", "jwt", "expired"),
        (None, None, "unknown"),
    }
