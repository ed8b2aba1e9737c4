"""Clients of test clusters take the options for secrets and for the key of their own files."""

import pytest

from tallystick import Denied
from tallystick.secrets import Env
from tallystick.testing import LocalCluster, SimCluster

OPTIONS = {"secrets": [Env("CRM_*")], "redact": True, "store_key": bytes(range(32))}
VALUE = "an example of a key"
WRITTEN = {"sent": VALUE, "id": "AKIA" + "Q2" * 8}


@pytest.fixture(autouse=True)
def _environment(monkeypatch):
    monkeypatch.setenv("CRM_KEY", VALUE)
    monkeypatch.delenv("TALLYSTICK_STORE_KEY", raising=False)


def check(state):
    assert state["sent"] == {"$secret": "env:CRM_KEY"}
    assert "$redacted" in state["id"]


def test_simulated_nodes(tmp_path):
    async def scenario(cluster):
        async with cluster.connect(**OPTIONS) as client, cluster.connect() as plain:
            assert (await client.secrets.resolve({"$secret": "env:CRM_KEY"})).reveal() == VALUE
            await client.agent("x").update(WRITTEN)
            check(await plain.agent("x").get_state())
            async with client.agent("x").outbox(tmp_path / "box"):
                pass
            with pytest.raises(Denied, match="encrypted"):
                async with plain.agent("x").outbox(tmp_path / "box"):
                    pass

    with SimCluster(nodes=1) as cluster:
        cluster.run(scenario)


def test_real_nodes_with_a_blocking_client(tmp_path):
    with LocalCluster(nodes=1).sync() as cluster, cluster.connect(**OPTIONS) as client, cluster.connect() as plain:
        assert client.secrets.resolve({"$secret": "env:CRM_KEY"}).reveal() == VALUE
        client.agent("x").update(WRITTEN)
        check(plain.agent("x").get_state())
        with client.agent("x").outbox(tmp_path / "box"):
            pass
        with pytest.raises(Denied, match="encrypted"), plain.agent("x").outbox(tmp_path / "box"):
            pass
