"""Real key services on 127.0.0.1: HashiCorp Vault, moto for AWS, and SoftHSM2.

from tests.support.key_services import aws, aws_server, softhsm, vault  # noqa: F401 - `aws` needs `aws_server`

vault.url, vault.token, vault.call("POST", "secret/data/crm", {"data": {...}}), vault.token_for(policy)
aws.url, aws.region, aws.client("secretsmanager"), aws.environment
with VaultServer(folder, tls=True) as own: ...       # for a test that stops it
"""

from __future__ import annotations

import os
import secrets
import shutil
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path

import pytest

from tallystick.testing.ports import FreeAddresses

START_S = 60.0
_VAULT_CONFIG = "disable_clustering = true\n"
_SOFTHSM_LIBRARIES = ("/usr/lib/softhsm", "/usr/lib64/pkcs11", "/usr/local/lib/softhsm", "/opt/homebrew/lib/softhsm")


class VaultServer:
    """Vault's development server, with KV version 2 at `secret/`. It writes only into `folder`, and reports nothing."""

    def __init__(self, folder, *, tls=False):
        if shutil.which("vault") is None:
            pytest.skip("the program `vault` is not installed")
        self._addresses = FreeAddresses()
        self._address = next(self._addresses)
        self.folder = folder
        self.url = f"{'https' if tls else 'http'}://{self._address}"
        self.token = f"root-{secrets.token_hex(12)}"
        self.ca = folder / "vault-ca.pem" if tls else None

    def __enter__(self):
        self.folder.mkdir(parents=True, exist_ok=True)
        (self.folder / "vault.hcl").write_text(_VAULT_CONFIG)
        command = ["vault", "server", "-dev", "-dev-no-store-token", f"-dev-listen-address={self._address}"]
        command += [f"-config={self.folder / 'vault.hcl'}"]
        command += ["-dev-tls", f"-dev-tls-cert-dir={self.folder}"] if self.ca else []
        environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(self.folder),
            "TMPDIR": str(self.folder),
            "VAULT_ADDR": self.url,
            "VAULT_API_ADDR": self.url,
            "VAULT_DEV_ROOT_TOKEN_ID": self.token,
            "OPTOUT_LICENSE_REPORTING": "true",  # only the commercial edition reports usage
            "OPTOUT_PRODUCT_USAGE_REPORTING": "true",
            "CHECKPOINT_DISABLE": "1",
            "AWS_EC2_METADATA_DISABLED": "true",
            "DBUS_SESSION_BUS_ADDRESS": "disabled:",  # else one of its libraries starts a daemon
        }
        log = self.folder / "vault.log"
        with log.open("wb") as output:
            self.process = subprocess.Popen(
                command, env=environment, cwd=self.folder, stdin=subprocess.DEVNULL, stdout=output, stderr=output
            )
        try:
            deadline_s = time.monotonic() + START_S
            while "Root Token" not in log.read_text():
                assert self.process.poll() is None and time.monotonic() < deadline_s, log.read_text()
                time.sleep(0.05)
            self._wait_for_kv("secret")
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(self, *_):
        self.stop()

    def stop(self):
        self.process.kill()
        self.process.wait()

    def call(self, method, path, body=None, *, check=True):
        """Make a request with the root token, and return the JSON of the answer; with `check=False`, its status."""
        import requests

        with requests.Session() as session:
            session.trust_env = False
            headers, verify = {"X-Vault-Token": self.token}, str(self.ca) if self.ca else True
            answer = session.request(
                method, f"{self.url}/v1/{path}", json=body, headers=headers, verify=verify, timeout=START_S
            )
        if not check:
            return answer.status_code
        assert answer.ok, answer.text
        return answer.json() if answer.content else {}

    def mount(self, kind):
        """Mount a new engine, such as `transit`, `kv` or `kv-v2`, and return its path."""
        path = f"{kind}-{secrets.token_hex(4)}"
        self.call("POST", f"sys/mounts/{path}", {"type": kind})
        if kind == "kv-v2":
            self._wait_for_kv(path)
        return path

    def token_for(self, policy):
        """Return a new token with a policy, which is given as `{path: [capabilities]}`."""
        name = secrets.token_hex(4)
        rules = "\n".join(f'path "{path}" {{ capabilities = {may} }}' for path, may in policy.items())
        self.call("PUT", f"sys/policies/acl/{name}", {"policy": rules.replace("'", '"')})
        return self.call("POST", "auth/token/create", {"policies": [name]})["auth"]["client_token"]

    def _wait_for_kv(self, path):
        deadline_s = time.monotonic() + START_S
        while self.call("GET", f"{path}/config", check=False) != 200:
            assert time.monotonic() < deadline_s, f"{path} is not ready"
            time.sleep(0.05)


class AwsServer:
    """moto, on a thread. All servers of one process have the same data."""

    region = "us-east-1"

    def __enter__(self):
        from moto.server import ThreadedMotoServer

        self._server = ThreadedMotoServer(ip_address="127.0.0.1", port=0, verbose=False)
        self._server.start()
        self.url = f"http://127.0.0.1:{self._server.get_host_and_port()[1]}"
        return self

    def __exit__(self, *_):
        self.stop()

    def stop(self):
        if self._server is not None:
            self._server.stop()
            self._server = None

    @property
    def environment(self):
        """Variables with which boto3 reads no file of the user, and contacts nothing but this server."""
        return {
            "AWS_ACCESS_KEY_ID": "testing",
            "AWS_SECRET_ACCESS_KEY": "dummy-aws-secret-access-key",
            "AWS_DEFAULT_REGION": self.region,
            "AWS_ENDPOINT_URL": self.url,
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_CONFIG_FILE": os.devnull,
            "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
            "no_proxy": "127.0.0.1",
        }

    def use(self, monkeypatch):
        """Replace all variables of AWS, for this process and those that it starts."""
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            monkeypatch.delenv(name)
        for name, value in self.environment.items():
            monkeypatch.setenv(name, value)

    def client(self, service):
        """Return a client of boto3. Call `use` first, as the fixture `aws` does."""
        import boto3

        assert os.environ.get("AWS_ENDPOINT_URL") == self.url
        return boto3.session.Session().client(service, endpoint_url=self.url, region_name=self.region)


@dataclass(frozen=True)
class SoftHsm:
    """A token of SoftHSM2. Processes find it by `SOFTHSM2_CONF`, which the fixture sets."""

    library: Path
    label: str
    pin: str

    def new_key(self, label, **options):
        """Make an AES key that cannot leave the token."""
        import pkcs11

        with (
            pkcs11.lib(str(self.library)).get_token(token_label=self.label).open(rw=True, user_pin=self.pin) as session
        ):
            session.generate_key(pkcs11.KeyType.AES, 256, label=label, store=True, **options)


@pytest.fixture(scope="session")
def vault(tmp_path_factory):
    with VaultServer(tmp_path_factory.mktemp("vault")) as server:
        yield server


@pytest.fixture(scope="session")
def aws_server():
    with AwsServer() as server:
        yield server


@pytest.fixture
def aws(aws_server, monkeypatch):
    aws_server.use(monkeypatch)
    return aws_server


_TOKENS = []
"""The library reads its configuration once in a process, but each file that imports a fixture gets its own."""


@pytest.fixture(scope="session")
def softhsm(tmp_path_factory):
    libraries = [path for folder in _SOFTHSM_LIBRARIES if (path := Path(folder) / "libsofthsm2.so").exists()]
    if not libraries or shutil.which("softhsm2-util") is None:
        pytest.skip("SoftHSM2 is not installed")
    if not _TOKENS:
        folder = tmp_path_factory.mktemp("softhsm")
        (folder / "tokens").mkdir()
        (folder / "softhsm2.conf").write_text(f"directories.tokendir = {folder / 'tokens'}\nlog.level = ERROR\n")
        os.environ["SOFTHSM2_CONF"] = str(folder / "softhsm2.conf")
        token = SoftHsm(libraries[0], "test token", f"pin-{secrets.token_hex(8)}")
        options = ["--free", "--label", token.label, "--pin", token.pin, "--so-pin", secrets.token_hex(8)]
        subprocess.run(["softhsm2-util", "--init-token", *options], check=True, capture_output=True)
        _TOKENS.append(token)
    return _TOKENS[0]
