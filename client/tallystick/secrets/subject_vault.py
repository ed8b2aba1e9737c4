"""Keys of subjects in Vault's KV engine, version 2. Each record is a secret with one version."""

from __future__ import annotations

from http import HTTPStatus
from pathlib import Path

from tallystick._encryption.key_services import (
    VAULT_PATH,
    ServiceDownError,
    ServiceRefusedError,
    VaultAnswer,
    VaultService,
)
from tallystick._rpc.token import TokenLike
from tallystick.errors import Denied, Invalid, Reason, TallystickError, Unavailable
from tallystick.secrets.limits import SUBJECT_CACHE_S
from tallystick.secrets.subject_keys import Record, SubjectKeys


class VaultKeys(SubjectKeys):
    """A key for each subject, in a KV engine of version 2 of Vault or OpenBao. It needs the extra `vault`.

    On `MOUNT/data/PATH/*`, reading needs `read`, and writing also `create`. Erasing needs both, and `delete` on
    `MOUNT/metadata/PATH/*`.

    Example:
        client = tallystick.connect("./agents", secrets=[VaultKeys("https://vault.example.com:8200", mount="kv")])

    Args:
        url: default: `VAULT_ADDR`.
        mount: path of the engine. It must not delete versions after a time.
        path: prefix of the records within the engine.
        token: its text, its file, or a function. Default: `VAULT_TOKEN`, or the file that `VAULT_TOKEN_FILE` names.
        ca: PEM file of the server's CA. Default: `VAULT_CACERT`.
        namespace: default: `VAULT_NAMESPACE`.
        cache_s: longest time until an erasure by another program takes effect in this one.

    Raises:
        Invalid: the address or the token is missing, a path has another form, or hvac is not installed.
    """

    def __init__(
        self,
        url: str | None = None,
        *,
        mount: str,
        path: str = "tallystick",
        token: TokenLike | None = None,
        ca: str | Path | None = None,
        namespace: str | None = None,
        cache_s: float = SUBJECT_CACHE_S,
    ) -> None:
        super().__init__(cache_s)
        self._mount, self._path = mount.strip("/"), path.strip("/")
        if not (VAULT_PATH.fullmatch(self._mount) and VAULT_PATH.fullmatch(self._path)):
            raise Invalid('mount and path must be paths in Vault, such as "kv"', metadata={"field": "mount"})
        self._service = VaultService(url, token=token, ca=ca, namespace=namespace)

    def __repr__(self) -> str:
        return f"VaultKeys({self._service.url!r}, mount={self._mount!r}, path={self._path!r})"

    def _read(self, name: str, timeout_s: float) -> Record | None:
        answer = self._request("GET", "data", name, timeout_s)
        if answer.status == HTTPStatus.NOT_FOUND and not answer.errors and not answer.data:
            return None
        if "metadata" not in answer.data:
            raise self._another_engine()
        record = answer.data.get("data")
        if record and answer.data["metadata"].get("deletion_time"):
            return {**record, "expires": True}
        return record if isinstance(record, dict) else {}  # after `vault kv delete` it can still be restored

    def _read_for_writing(self, name: str, timeout_s: float) -> Record | None:
        record = self._read(name, timeout_s)
        if record and record.get("expires"):
            raise self._unusable("would delete the key after a time: use an engine without delete_version_after")
        return record

    def _create(self, name: str, record: Record, timeout_s: float) -> None:
        try:
            answer = self._request("POST", "data", name, timeout_s, {"options": {"cas": 0}, "data": record})
        except Denied:
            if self._read(name, timeout_s) is None:
                raise
            return  # it exists, so Vault asked for the right `update`
        if "version" not in answer.data and "check-and-set" not in answer.errors:
            raise self._another_engine()

    def _delete(self, name: str, timeout_s: float) -> None:
        if self._request("DELETE", "metadata", name, timeout_s).status != HTTPStatus.NO_CONTENT:
            raise self._another_engine()

    def _request(self, method: str, part: str, name: str, timeout_s: float, body: object = None) -> VaultAnswer:
        failure: TallystickError
        try:
            return self._service.request(method, f"{self._mount}/{part}/{self._path}/{name}", timeout_s, body)
        except ServiceDownError as error:
            failure = Unavailable(str(error), reason=Reason.SUBJECT_KEYS_UNAVAILABLE)
        except ServiceRefusedError as error:
            failure = Denied(str(error), reason=Reason.SUBJECT_KEYS_REFUSED)
        raise failure

    def _another_engine(self) -> Unavailable:
        return self._unusable("is not a KV engine of version 2 that is ready: check the mount and the namespace")
