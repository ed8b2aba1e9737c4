"""Secrets from a real Vault, and from moto for AWS."""

from __future__ import annotations

import json
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

import tallystick
from tallystick import Denied, Invalid, NotFound, Unavailable
from tallystick.secrets import AWSSecrets, Vault
from tests.cluster.harness.planted import new_secret
from tests.support.key_services import aws, aws_server, vault  # noqa: F401 - fixtures

pytestmark = pytest.mark.slow

# ruff: noqa: F811 - fixtures
NO_SERVER = "127.0.0.1:1"
OUTSIDE = (
    "-admin#key",
    "/../admin#key",
    "/./a#key",
    "//a#key",
    "/%2e%2e/admin#key",
    "%2f..%2fadmin#key",
    "/a\\..\\..\\admin#key",
    "?version=1#key",
    "/..#key",
    "#key#other",
    "/a\n#key",
)


def resolver(client):
    return lambda reference, **options: client.secrets.resolve({"$secret": reference}, timeout_s=60, **options).reveal()


def test_vault(vault):
    first, second = new_secret(), new_secret()
    for path in ("crm", "crm/eu", "crm-admin", "admin", "db"):
        vault.call("POST", f"secret/data/{path}", {"data": {"key": first, "other": second}})
    source = Vault(vault.url, token=vault.token, allow=["secret/crm", "secret/db#key"])
    assert vault.token not in repr(source)
    with tallystick.sync.connect(NO_SERVER, secrets=[source]) as client:
        resolve = resolver(client)
        assert [resolve(f"vault:secret/{path}#key") for path in ("crm", "crm/eu", "db")] == [first] * 3
        for name in ("db#other", "db/a#key", "admin#key", *(f"crm{rest}" for rest in OUTSIDE)):
            with pytest.raises(Denied, match="no source"):
                resolve(f"vault:secret/{name}")
        for name in ("crm#none", "crm/none#key"):
            with pytest.raises(NotFound):
                resolve(f"vault:secret/{name}")
        vault.call("POST", "secret/data/crm", {"data": {"key": second}})
        assert [resolve("vault:secret/crm#key", refresh=each) for each in (False, True)] == [first, second]


@pytest.mark.parametrize("is_down", [True, False])
def test_a_vault_that_is_down_or_refuses_the_token(vault, is_down):
    source = Vault(f"http://{NO_SERVER}" if is_down else vault.url, token="wrong-token", allow=["secret/crm"])
    with tallystick.sync.connect(NO_SERVER, secrets=[source]) as client:
        with pytest.raises(Unavailable if is_down else Denied, match="vault:secret/crm#key") as raised:
            resolver(client)("vault:secret/crm#key")
        assert "wrong-token" not in str(raised.value)


def test_a_redirect_is_not_followed():
    asked = []

    class Redirects(BaseHTTPRequestHandler):
        def do_GET(self):
            asked.append(self.path)
            self.send_response(307)
            self.send_header("Location", f"{url}/v1/team/kv/data/admin")
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Redirects) as server:
        url = f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        source = Vault(url, token="token", allow=["team/kv/crm"], mount="team/kv")
        try:
            with tallystick.sync.connect(NO_SERVER, secrets=[source]) as client, pytest.raises(Denied, match="307"):
                resolver(client)("vault:team/kv/crm#key")
        finally:
            server.shutdown()
    assert asked == ["/v1/team/kv/data/crm"]


def test_aws(aws):
    first, second, manager = new_secret(), new_secret(), aws.client("secretsmanager")
    arn = manager.create_secret(Name="prod/crm", SecretString=json.dumps({"key": first}))["ARN"]
    manager.create_secret(Name="prod/crm/text", SecretString=first)
    source = AWSSecrets(allow=["prod/crm"], region=aws.region, endpoint=aws.url, cache_s=0)
    with tallystick.sync.connect(NO_SERVER, secrets=[source]) as client:
        resolve = resolver(client)
        assert resolve("aws:prod/crm#key") == resolve("aws:prod/crm/text") == first
        for name in (arn, "prod", *(f"prod/crm{rest}" for rest in OUTSIDE)):
            with pytest.raises(Denied, match="no source"):
                resolve(f"aws:{name}")
        for name in ("prod/crm#none", "prod/crm/none", "prod/crm/text#key"):
            with pytest.raises(NotFound):
                resolve(f"aws:{name}")
        manager.put_secret_value(SecretId="prod/crm/text", SecretString=second)
        assert resolve("aws:prod/crm/text") == second
    manager.close()


@pytest.mark.parametrize("allow", [[], [""], ["/"], ["kv/*"], ["kv/.."], ["arn:aws:secretsmanager"], [None]])
def test_an_allow_list_has_only_paths(allow):
    with pytest.raises(Invalid, match="allow"):
        Vault(f"http://{NO_SERVER}", token="token", allow=allow)


def test_a_secret_that_rds_manages_can_be_allowed_and_resolved(aws):
    name, password = "rds!db-3f2a9c1e-7b44-4d0a-9c55-0e6d1f8a2b73", new_secret()
    aws.client("secretsmanager").create_secret(Name=name, SecretString=json.dumps({"password": password}))
    source = AWSSecrets(allow=[name], region=aws.region, endpoint=aws.url)
    with tallystick.sync.connect(NO_SERVER, secrets=[source]) as client:
        assert resolver(client)(f"aws:{name}#password") == password
