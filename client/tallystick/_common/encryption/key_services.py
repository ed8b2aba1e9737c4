"""Requests to HashiCorp Vault and AWS, for master keys, secrets and the keys of subjects. Nodes use it too.

Each request is made once, has a time limit, and follows no redirect. Errors contain no token, request or answer, and
have no cause attached, since those of the libraries do.
"""

from __future__ import annotations

import importlib
import os
import re
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote, urlsplit

from tallystick._common.extras import install_advice
from tallystick._common.text_files import decode_token
from tallystick.errors import Invalid

VAULT_PATH: Final = re.compile(r"(?!.*(?:^|/)\.\.?(?:/|$))[\w+=.@:-]+(?:/[\w+=.@:-]+)*", re.ASCII)
"""A path without empty parts, `.` and `..`."""

_TOKEN_BYTES: Final = 32 * 1024
_HEADER: Final = re.compile(r"[!-~]+")
_VAULT_LATER: Final = frozenset({408, 412, 429, 472, 473, 474})
"""Besides 5xx: a replica is behind or on standby, or a quota is used up."""
_AWS_LATER: Final = re.compile(r"Throttl|TooManyRequests|LimitExceeded|Timeout|Internal|Unavailable")
_AWS_NO_ANSWER: Final = frozenset({"ConnectionError", "HTTPClientError", "CredentialRetrievalError"})


class ServiceError(Exception):
    """Base class: a request to a key service failed."""


class ServiceDownError(ServiceError):
    """The service did not answer, or cannot serve at the moment. The request may be repeated."""


class ServiceRefusedError(ServiceError):
    """The service refused the request, or the caller's settings are wrong. Repeating the request does not help.

    Attributes:
        code: the error code of AWS, such as `AccessDeniedException`, or empty.
    """

    def __init__(self, message: str, code: str = "") -> None:
        super().__init__(message)
        self.code = code


def import_extra(module: str, extra: str) -> Any:
    """Import the library of an extra. Raises `Invalid` with the command that installs it."""
    try:
        return importlib.import_module(module)
    except ImportError:
        raise Invalid(f"{module} is not installed: {install_advice(extra)}") from None


@dataclass(frozen=True, slots=True)
class VaultAnswer:
    """An answer of Vault with the status 2xx, 400, 404 or 405.

    Attributes:
        data: the field `data`, or empty.
        errors: Vault's messages, to be searched and not shown. A missing secret has none, a missing mount has one.
    """

    status: int
    data: Mapping[str, Any] = field(repr=False)
    errors: str = field(repr=False)


class VaultService:
    """A Vault or OpenBao server. It may be used on several threads, and connects for each request.

    Args:
        url: such as `https://vault.example.com:8200`. Default: `VAULT_ADDR`; there is no default address.
        token: its text, its file, or a function; the last two are read for each request. Default: `VAULT_TOKEN`, or the
            file that `VAULT_TOKEN_FILE` names.
        ca: PEM file of the server's CA. Default: `VAULT_CACERT`, or the public CAs.
        namespace: default: `VAULT_NAMESPACE`.

    Raises:
        Invalid: the address or the token is missing or has another form, or hvac is not installed.
    """

    def __init__(
        self,
        url: str | None = None,
        *,
        token: str | Path | Callable[[], str] | None = None,
        ca: str | Path | None = None,
        namespace: str | None = None,
        environment: Mapping[str, str] = os.environ,
    ) -> None:
        self.url = checked_url(url or environment.get("VAULT_ADDR", ""), "Vault's address (or VAULT_ADDR)")
        if token is None:
            file = environment.get("VAULT_TOKEN_FILE")
            token = environment.get("VAULT_TOKEN") or (Path(file) if file else None)
        if not token:
            raise Invalid("Vault needs a token: set VAULT_TOKEN or VAULT_TOKEN_FILE", metadata={"field": "token"})
        self._token = Path(token).expanduser().absolute() if isinstance(token, os.PathLike) else token
        ca = ca or environment.get("VAULT_CACERT")
        self._ca = str(Path(ca).expanduser().absolute()) if ca else None
        self._namespace = namespace or environment.get("VAULT_NAMESPACE") or None
        self._adapters = import_extra("hvac", "vault").adapters

    def request(self, method: str, path: str, timeout_s: float, body: object = None) -> VaultAnswer:
        """Make a request to a path below `/v1/`. Raises `ServiceDownError` or `ServiceRefusedError`."""
        if not VAULT_PATH.fullmatch(path):
            raise ServiceRefusedError("a path in Vault has only letters, digits, `/` and `_+=.@:-`, and no `..`")
        response = self._send(method, path, timeout_s, body)
        if isinstance(response, ServiceError):
            raise response
        status = response.status_code
        if status >= HTTPStatus.INTERNAL_SERVER_ERROR or status in _VAULT_LATER:
            raise ServiceDownError(f"Vault at {self.url} cannot serve requests (HTTP {status})")
        if status in {HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN}:
            raise ServiceRefusedError(f"Vault at {self.url} refused the token for {path}: check its policy and expiry")
        answer = _answer_of(response) if status in {200, 204, 400, 404, 405} else None
        if answer is None:
            raise ServiceRefusedError(f"{self.url} does not answer as an active Vault server does (HTTP {status})")
        return answer

    def _send(self, method: str, path: str, timeout_s: float, body: object) -> Any:
        """Return the response or the error. Raised here, the error would have the library's as its context."""
        token = self._read_token()
        if isinstance(token, ServiceError):
            return token
        adapter = self._adapters.RawAdapter(
            self.url, token, verify=self._ca or True, namespace=self._namespace, allow_redirects=False
        )
        try:
            return adapter.request(method, f"/v1/{quote(path)}", raise_exception=False, json=body, timeout=timeout_s)
        except (OSError, ValueError) as error:
            kind = type(error).__name__
            if "CERTIFICATE_VERIFY_FAILED" in str(error) or (self._ca and not os.access(self._ca, os.R_OK)):
                return ServiceRefusedError(f"cannot verify the certificate of {self.url}: check the name and the CA")
            if isinstance(error, ValueError) or (kind == "SSLError" and "EOF" not in str(error)):
                return ServiceRefusedError(f"cannot connect to Vault at {self.url} with these settings ({kind})")
            return ServiceDownError(f"Vault at {self.url} does not answer ({kind})")
        finally:
            adapter.close()

    def _read_token(self) -> str | ServiceError:
        source = self._token
        try:
            text = source if isinstance(source, str) else _file_token(source) if isinstance(source, Path) else source()
        except Exception as error:  # noqa: BLE001 - the text of a function's error may have a secret
            if not isinstance(source, Path):
                return ServiceDownError(f"the function for Vault's token raised {type(error).__name__}")
            # An agent may be about to write it. The name isn't shown: by mistake it may be the token itself.
            return ServiceDownError("the file with Vault's token cannot be read, or has no token")
        if not isinstance(text, str) or not _HEADER.fullmatch(text.strip()):
            return ServiceRefusedError("Vault's token must be one word of ASCII characters")
        return text.strip()


def _file_token(path: Path) -> str:
    with path.open("rb") as file:
        if not (text := decode_token(file.read(_TOKEN_BYTES)).strip()):
            raise EOFError
    return text


def _answer_of(response: Any) -> VaultAnswer | None:
    """Return None for an answer of another program, such as the 404 of a proxy."""
    if response.status_code == HTTPStatus.NO_CONTENT:
        return VaultAnswer(response.status_code, {}, "")
    try:
        content = response.json()
    except ValueError:
        return None
    if not isinstance(content, dict) or not content.keys() & {"data", "errors"}:
        return None
    data = content.get("data")
    return VaultAnswer(response.status_code, data if isinstance(data, dict) else {}, str(content.get("errors") or ""))


def checked_url(url: str, name: str) -> str:
    """Return an address that messages may show. Raises `Invalid` without showing it, since it may have a password."""
    try:
        parts = urlsplit(url.strip())
        is_valid = parts.scheme in {"http", "https"} and parts.hostname and parts.port != 0
    except ValueError:
        is_valid = False
    if not is_valid or set(url) & set("@?#"):
        raise Invalid(f"{name} must be given as https://HOST:PORT, without a password", metadata={"field": "url"})
    return url.strip().rstrip("/")


class AwsService:
    """A service of AWS, such as `kms`, with the credentials that boto3 finds. It may be used on several threads.

    Args:
        region, endpoint, profile: default: as boto3 finds them.
        timeout_s: time limit for connecting, and for the answer.

    Raises:
        Invalid: the endpoint has another form, or boto3 is not installed.
    """

    def __init__(
        self,
        service: str,
        *,
        region: str | None = None,
        endpoint: str | None = None,
        profile: str | None = None,
        timeout_s: float = 10.0,
    ) -> None:
        self._service = service
        self._region, self._profile, self._timeout_s = region, profile, timeout_s
        self._endpoint = checked_url(endpoint, "the endpoint of AWS") if endpoint else None
        self._boto3 = import_extra("boto3", "aws")
        self._lock = threading.Lock()
        self._client: Any = None

    def call(self, operation: str, **arguments: object) -> Any:
        """Return the answer to an operation, such as `encrypt`. Raises `ServiceDownError` or `ServiceRefusedError`."""
        from botocore.exceptions import BotoCoreError, ClientError

        try:
            return getattr(self._connected(), operation)(**arguments)
        except (BotoCoreError, ClientError, ValueError) as error:
            failure = self._failure(error)
        raise failure

    def _connected(self) -> Any:
        from botocore.config import Config

        with self._lock:
            if self._client is None:
                limit_s = self._timeout_s
                config = Config(connect_timeout=limit_s, read_timeout=limit_s, retries={"total_max_attempts": 1})
                session = self._boto3.session.Session(region_name=self._region, profile_name=self._profile)
                self._client = session.client(self._service, endpoint_url=self._endpoint, config=config)
            return self._client

    def _failure(self, error: Exception) -> ServiceError:
        where, kind = f"AWS {self._service}{f' at {self._endpoint}' if self._endpoint else ''}", type(error).__name__
        if response := getattr(error, "response", None):
            code = re.sub(r"\W", "", str(response.get("Error", {}).get("Code")))[:80]
            status = response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
            if status >= HTTPStatus.INTERNAL_SERVER_ERROR or _AWS_LATER.search(code):
                return ServiceDownError(f"{where} cannot serve requests ({code})")
            return ServiceRefusedError(f"{where} refused the request ({code})", code)
        if kind == "NoCredentialsError":
            self._client = None  # it would not look for credentials again
        elif "CERTIFICATE_VERIFY_FAILED" not in str(error) and _AWS_NO_ANSWER & {
            each.__name__ for each in type(error).__mro__
        }:
            return ServiceDownError(f"{where} does not answer ({kind})")
        return ServiceRefusedError(f"cannot use {where}: check the region, the credentials and the CA ({kind})")
