"""Master keys in Vault, in AWS KMS (moto) and in SoftHSM2."""

from __future__ import annotations

import os
import secrets
import socket
import sys
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from types import SimpleNamespace
from urllib.parse import quote

import pytest

from tallystick.testing.ports import FreeAddresses
from tallystick_node.storage.encryption import limits
from tallystick_node.storage.encryption.errors import KeyUnavailableError, WrongKeyError
from tallystick_node.storage.encryption.key_services import service_key
from tallystick_node.storage.encryption.key_services.pkcs11_token import Pkcs11Key, _read_pin
from tallystick_node.storage.encryption.master_keys import LocalKey, open_master_key
from tallystick_node.storage.encryption.node_keys import MasterKeys, NodeKeys
from tallystick_node.storage.identity import open_identity
from tests.support.key_services import aws, aws_server, softhsm, vault  # noqa: F401 - fixtures

pytestmark = pytest.mark.slow

# ruff: noqa: F811 - fixtures

KEY = os.urandom(32)


@pytest.fixture
def pauses(monkeypatch):
    """The pauses between attempts. They take no time, and `pauses.then` runs in each."""

    class Pauses(list):
        def monotonic(self):
            return sum(self)

        def sleep(self, pause_s):
            self.append(pause_s)
            self.then()

        def then(self):
            pass

    monkeypatch.setattr(service_key, "time", found := Pauses())
    return found


@pytest.fixture
def transit(vault):
    mount = vault.mount("transit")
    for name in ("one", "two"):
        vault.call("POST", f"{mount}/keys/{name}")
    return mount


def in_vault(vault, path, token=None):
    return open_master_key(f"vault:{path}", {"VAULT_ADDR": vault.url, "VAULT_TOKEN": token or vault.token})


def in_aws(aws, key):
    return open_master_key(f"aws-kms:{key}?region={aws.region}&endpoint={aws.url}")


def in_token(softhsm, label, *, pin=None, token=None):
    uri = f"pkcs11:token={quote(token or softhsm.label)};object={label}?module-path={softhsm.library}"
    return open_master_key(f"{uri}&pin-source=env:PIN", {"PIN": pin or softhsm.pin})


def new_in_token(softhsm):
    softhsm.new_key(label := secrets.token_hex(4))
    return in_token(softhsm, label)


def whole_text(caught):
    return "".join(traceback.format_exception(caught.value))


@pytest.fixture(params=["vault", "aws", "softhsm"])
def two_keys(request):
    service = request.getfixturevalue(request.param)
    if request.param == "vault":
        mount = request.getfixturevalue("transit")
        rights = {f"{mount}/{operation}/*": ["update"] for operation in ("encrypt", "decrypt")}
        return [in_vault(service, f"{mount}/{name}", service.token_for(rights)) for name in ("one", "two")]
    if request.param == "aws":
        kms = service.client("kms")
        return [in_aws(service, kms.create_key()["KeyMetadata"][form]) for form in ("Arn", "KeyId")]
    return [new_in_token(service), new_in_token(service)]


def test_a_key_opens_its_own_and_finds_others_wrong(two_keys, pauses):
    one, two = two_keys
    wrapped = one.wrap(KEY)
    assert KEY not in wrapped
    with ThreadPoolExecutor(3) as threads:
        assert list(threads.map(one.unwrap, [wrapped] * 3)) == [KEY] * 3
    assert two.unwrap(two.wrap(KEY)) == KEY
    for key, other in ((two, wrapped), (one, two.wrap(KEY)), (one, wrapped[:-8] + b"AAAAAAA=")):
        with pytest.raises(WrongKeyError):
            key.unwrap(other)
    assert not pauses


def test_a_rotated_key_of_vault_opens_until_its_version_is_retired(vault, transit):
    key = in_vault(vault, f"{transit}/one")
    wrapped = key.wrap(KEY)
    vault.call("POST", f"{transit}/keys/one/rotate")
    assert key.wrap(KEY).startswith(b"vault:v2:") and key.unwrap(wrapped) == KEY
    with pytest.raises(WrongKeyError):
        in_vault(vault, f"{transit}/two").unwrap(key.wrap(KEY))
    vault.call("POST", f"{transit}/keys/one/config", {"min_decryption_version": 2})
    with pytest.raises(KeyUnavailableError, match="min_decryption_version"):
        key.unwrap(wrapped)


def test_a_rotated_key_of_aws_opens_by_each_of_its_names(aws):
    kms, alias = aws.client("kms"), f"alias/{secrets.token_hex(4)}"
    made = kms.create_key()["KeyMetadata"]
    kms.create_alias(AliasName=alias, TargetKeyId=made["KeyId"])
    wrapped = in_aws(aws, alias).wrap(KEY)
    kms.rotate_key_on_demand(KeyId=made["KeyId"])
    assert [in_aws(aws, name).unwrap(wrapped) for name in (alias, made["Arn"], made["KeyId"])] == [KEY] * 3


def test_an_alias_that_was_moved_needs_the_former_key_once(aws, tmp_path):
    kms, alias, now = aws.client("kms"), f"alias/{secrets.token_hex(4)}", datetime.now(UTC)
    former, latter = (kms.create_key()["KeyMetadata"]["KeyId"] for _ in range(2))
    kms.create_alias(AliasName=alias, TargetKeyId=former)
    key = in_aws(aws, alias)
    made = NodeKeys(tmp_path, MasterKeys(key), now).create()
    kms.update_alias(AliasName=alias, TargetKeyId=latter)
    with pytest.raises(WrongKeyError):
        NodeKeys(tmp_path, MasterKeys(key), now)
    NodeKeys(tmp_path, MasterKeys(key, old=in_aws(aws, former)), now).existing()
    assert NodeKeys(tmp_path, MasterKeys(key), now).existing().data_keys.newest.key == made.data_keys.newest.key


def test_refusals_end_at_once_and_show_no_token(vault, transit, aws, pauses):
    token = vault.token_for({"secret/*": ["read"]})
    for key, message in (
        (in_vault(vault, f"{transit}/one", token), "refused the token"),
        (in_vault(vault, f"{transit}/misspelled"), "no such key"),
        (in_vault(vault, "nowhere/one"), "no engine"),
        (in_vault(vault, f"{transit}/one", f"{token}\nX: y"), "one word"),
        (in_aws(aws, "alias/missing"), "NotFoundException"),
    ):
        with pytest.raises(KeyUnavailableError, match=message) as caught:
            key.wrap(KEY)
        assert token not in whole_text(caught) and vault.token not in whole_text(caught)
    assert not pauses
    assert vault.call("GET", f"{transit}/keys/misspelled", check=False) == 404


def test_an_outage_is_tried_for_a_minute_and_is_no_wrong_key(aws, softhsm, pauses, caplog):
    addresses = FreeAddresses()
    closed = f"http://{next(addresses)}"
    for key in (
        open_master_key(f"vault:transit/one?address={closed}", {"VAULT_TOKEN": "token"}),
        open_master_key(f"aws-kms:alias/one?region={aws.region}&endpoint={closed}"),
        in_token(softhsm, "one", token="absent"),
    ):
        pauses.clear()
        with pytest.raises(KeyUnavailableError, match="tried for 60 s"):
            key.unwrap(b"vault:v1:" + b"A" * 80)
        assert sum(pauses) == pytest.approx(limits.KEY_SERVICE_S) and len(pauses) < 20
    assert [getattr(record, "event", "") for record in caplog.records].count("waiting_for_key_service") == 3


def test_the_namespace_is_sent_and_a_redirect_is_refused(pauses):
    """Only the commercial Vault has namespaces, so a socket takes its place."""
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor(1) as thread:
        url = f"http://127.0.0.1:{server.getsockname()[1]}"
        key = open_master_key(f"vault:transit/one?address={url}&namespace=team/a", {"VAULT_TOKEN": "token"})
        result = thread.submit(key.unwrap, b"wrapped")
        server.settimeout(60)
        with server.accept()[0] as connection, connection.makefile("rb") as request:
            headers = list(iter(request.readline, b"\r\n"))
            connection.sendall(f"HTTP/1.1 307 \r\nLocation: {url}/other\r\nContent-Length: 0\r\n\r\n".encode())
            with pytest.raises(KeyUnavailableError, match="HTTP 307"):
                result.result()
    assert b"X-Vault-Namespace: team/a\r\n" in headers and not pauses


def test_a_token_file_that_appears_late_is_used(vault, transit, tmp_path, pauses):
    pauses.then = lambda: (tmp_path / "token").write_text(f"{vault.token}\r\n")
    key = open_master_key(f"vault:{transit}/one?address={vault.url}&token_file={tmp_path / 'token'}", {})
    assert key.unwrap(key.wrap(KEY)) == KEY and len(pauses) == 1
    assert key.name == f"vault:{transit}/one"


def test_a_pin_comes_from_a_file_and_is_shown_nowhere(softhsm, tmp_path, pauses):
    softhsm.new_key("with id", id=b"\x01\xff")
    (tmp_path / "pin").write_text(f"{softhsm.pin}\n")
    uri = f"pkcs11:token={quote(softhsm.label)};id=%01%FF;type=secret-key?module-path={softhsm.library}"
    key = open_master_key(f"{uri}&pin-source=file://{tmp_path / 'pin'}", {})
    assert key.name == "pkcs11:id=%01%FF;token=test%20token"
    assert in_token(softhsm, "with%20id").unwrap(key.wrap(KEY)) == KEY
    for option in ("pin-value=", "pin-source=", "pin-source=env:", "pin=", ""):
        with pytest.raises((ValueError, KeyUnavailableError)) as caught:
            open_master_key(f"{uri}&{option}{softhsm.pin}", {})
        assert softhsm.pin not in whole_text(caught)
    with pytest.raises(KeyUnavailableError, match="no such AES key"):
        in_token(softhsm, "missing").unwrap(key.wrap(KEY))
    missing = f"pkcs11:object=a?module-path={tmp_path / 'no.so'}&pin-source={tmp_path / 'pin'}"
    with pytest.raises(KeyUnavailableError, match="cannot load"):
        open_master_key(missing, {}).wrap(KEY)
    assert not pauses


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"])
def test_files_with_a_token_or_pin_are_read_as_shells_save_them(vault, transit, tmp_path, pauses, encoding):
    (tmp_path / "token").write_bytes(f"{vault.token} \r\n  ".encode(encoding))
    key = open_master_key(f"vault:{transit}/one?address={vault.url}&token_file={tmp_path / 'token'}", {})
    assert key.unwrap(key.wrap(KEY)) == KEY and not pauses
    (tmp_path / "pin").write_bytes("my p\u00efn \r\n  ".encode(encoding))
    assert _read_pin(f"file:{tmp_path / 'pin'}", {})[0] == "my p\u00efn"


def test_a_wrong_pin_is_tried_once(softhsm, pauses, monkeypatch):
    pin = secrets.token_hex(6)
    key = in_token(softhsm, "one", pin=pin)
    for _ in range(2):
        with pytest.raises(KeyUnavailableError, match="PIN is wrong") as caught:
            key.wrap(KEY)
        assert pin not in whole_text(caught) and not pauses
        monkeypatch.setattr(key, "_token", lambda: pytest.fail("a second login may lock the token"))


@pytest.mark.parametrize(
    "setting",
    [
        "vault:hunter2",
        "vault:transit/../hunter2",
        "vault:transit/one?token=hunter2",
        "vault:transit/one?address=https://user:hunter2@127.0.0.1:1",
        "vault:transit/one",
        "aws-kms:hunter2",
        "aws-kms:alias/one?endpoint=hunter2",
        "pkcs11:object=a;pin=hunter2",
    ],
)
def test_an_invalid_setting_is_not_repeated(setting):
    with pytest.raises(ValueError, match=r"must|allowed") as caught:
        open_master_key(setting, {"VAULT_TOKEN": "token"})
    assert "hunter2" not in whole_text(caught)


def test_a_missing_library_is_named(monkeypatch):
    monkeypatch.setitem(sys.modules, "hvac", None)
    with pytest.raises(ValueError, match=r"pip install '\.\[vault\]'"):
        open_master_key("vault:transit/one?address=http://127.0.0.1:1", {"VAULT_TOKEN": "token"})


def start_with_pin(softhsm, folder, source, environment=None):
    uri = f"pkcs11:token={quote(softhsm.label)};object=of-starts?module-path={softhsm.library}&pin-source={source}"
    return NodeKeys(folder, MasterKeys(open_master_key(uri, environment or {})), datetime.now(UTC))


def test_a_later_start_tries_a_refused_pin_only_after_its_file_has_changed(softhsm, tmp_path):
    softhsm.new_key("of-starts")
    folder, pin = tmp_path / "data", tmp_path / "pin"
    pin.write_text("not-this-pin")
    with pytest.raises(KeyUnavailableError, match=r"PIN is wrong$"):
        start_with_pin(softhsm, folder, f"file:{pin}")
    assert not any("not-this-pin" in each.read_text() for each in folder.iterdir())
    open_identity(folder, cluster_id="c", node_id="a").close()  # the note does not count as data

    written = pin.stat()
    pin.write_text(softhsm.pin)  # a login would succeed, so a refusal shows that none is tried
    os.utime(pin, ns=(written.st_atime_ns, written.st_mtime_ns))
    with pytest.raises(KeyUnavailableError, match="earlier start"):
        start_with_pin(softhsm, folder, f"file:{pin}")
    os.utime(pin, ns=(written.st_atime_ns, written.st_mtime_ns + 10**9))
    start_with_pin(softhsm, folder, f"file:{pin}")
    assert not (folder / "refused-pin.json").exists()

    with pytest.raises(KeyUnavailableError, match=r"PIN is wrong$"):
        start_with_pin(softhsm, folder, "env:PIN", {"PIN": "not-this-pin"})
    start_with_pin(softhsm, folder, "env:PIN", {"PIN": softhsm.pin})


def test_a_refused_pin_in_a_variable_does_not_get_the_last_try_of_a_token(softhsm, tmp_path, monkeypatch):
    with pytest.raises(KeyUnavailableError, match=r"PIN is wrong$"):
        start_with_pin(softhsm, tmp_path, "env:PIN", {"PIN": "not-this-pin"})
    almost_locked = SimpleNamespace(flags=sys.modules["pkcs11"].TokenFlag.USER_PIN_FINAL_TRY)  # SoftHSM2 never locks
    monkeypatch.setattr(Pkcs11Key, "_token", lambda _: almost_locked)
    with pytest.raises(KeyUnavailableError, match="locks after one more"):
        start_with_pin(softhsm, tmp_path, "env:PIN", {"PIN": "not-this-pin"})


def test_a_periodic_token_is_renewed_and_one_that_expires_is_logged(vault, transit, caplog):
    def kept_alive(**options):
        token = vault.call("POST", "auth/token/create", {"policies": ["default"], **options})["auth"]["client_token"]
        (stopped := threading.Event()).set()
        in_vault(vault, f"{transit}/one", token).token.keep_alive(stopped)
        return vault.call("POST", "auth/token/lookup", {"token": token})["data"]

    assert kept_alive(period="1h")["last_renewal_time"] and not caplog.records
    expiring = kept_alive(ttl="1h")
    assert "last_renewal_time" not in expiring
    assert [(each.event, each.expires) for each in caplog.records] == [("vault_token_expires", expiring["expire_time"])]
    assert "last_renewal_time" not in kept_alive(period="1h", no_default_policy=True, policies=["none"])
    assert caplog.records[-1].event == "vault_token_not_renewed"


def test_a_forgotten_old_key_is_named(tmp_path):
    old, new, recovery = (LocalKey(os.urandom(32)) for _ in range(3))
    NodeKeys(tmp_path, MasterKeys(old, recovery), datetime.now(UTC)).create()
    with pytest.raises(WrongKeyError, match="encryption_old_key"):
        NodeKeys(tmp_path, MasterKeys(new, recovery), datetime.now(UTC))
