"""HashiCorp Vault or OpenBao as a source of secrets."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from http import HTTPStatus
from pathlib import Path

from tallystick.errors import Invalid, NotFound, Reason
from tallystick.secrets.limits import CACHE_S
from tallystick.secrets.sources import AllowList, SecretSource, checked_cache_s, member, service_errors


class Vault(SecretSource):
    """The KV engine (version 2) of Vault, for references such as `vault:kv/crm#key`. Needs the extra `vault`.

    Example:
        Vault("https://vault.example.com:8200", allow=["kv/crm"], token=Path("/run/vault/token"))

    Args:
        url: the server; None: that of `VAULT_ADDR`. Redirects are not followed.
        allow: paths as for `vault kv get`, each with all below it; or single fields, `kv/crm#key`.
        token: its text, its file, or a function that returns it. None: `VAULT_TOKEN` or `VAULT_TOKEN_FILE`.
        mount: the path of the engine, if it has several parts; None: the first part of each path.
        ca: PEM file of the server's CA. None: `VAULT_CACERT`, or the public CAs.
        namespace: None: `VAULT_NAMESPACE`.
        cache_s: how long a fetched value is used.

    Raises:
        Invalid: an argument is missing or has another form, or the extra is not installed.
    """

    scheme = "vault"

    def __init__(
        self,
        url: str | None = None,
        *,
        allow: Iterable[str],
        token: str | Path | Callable[[], str] | None = None,
        mount: str | None = None,
        ca: str | Path | None = None,
        namespace: str | None = None,
        cache_s: float = CACHE_S,
    ) -> None:
        from tallystick._common.encryption.key_services import VaultService

        self._allow = AllowList(allow, example="kv/crm")
        self._mount = mount.strip("/") if mount else None
        self.cache_s = checked_cache_s(cache_s)
        self._service = VaultService(url, token=token, ca=ca, namespace=namespace)

    def __repr__(self) -> str:
        return f"Vault({self._service.url!r}, allow={self._allow!r})"

    def allows(self, name: str) -> bool:
        """Return whether the secret is one of the allowed ones, or below one."""
        return self._allow.has(name) and (self._mount is None or name.startswith(f"{self._mount}/"))

    def fetch(self, name: str, timeout_s: float) -> str:
        """Return a field of the newest version of a secret."""
        path, _, field = name.partition("#")
        mount = self._mount or path.partition("/")[0]
        if not field or path == mount:
            raise Invalid("a reference names the engine, the secret and its field, as in vault:kv/crm#key")
        with service_errors():
            answer = self._service.request("GET", f"{mount}/data{path.removeprefix(mount)}", timeout_s)
        if answer.status != HTTPStatus.OK:
            raise NotFound("Vault has no such secret in a KV engine of version 2", reason=Reason.SECRET_NOT_FOUND)
        return member(answer.data.get("data"), field)
