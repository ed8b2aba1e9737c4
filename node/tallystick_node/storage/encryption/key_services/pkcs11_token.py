"""`pkcs11:token=...;object=...?module-path=...&pin-source=...` (RFC 7512): an AES key in a hardware token.

A wrapped key is a nonce of 12 bytes, followed by the result of AES-GCM.
"""

from __future__ import annotations

import functools
import json
import logging
import os
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final
from urllib.parse import unquote, unquote_to_bytes, urlsplit

from tallystick._common.encryption.key_services import ServiceDownError, ServiceRefusedError, import_extra
from tallystick._common.encryption.keys import KEY_BYTES, NONCE_BYTES
from tallystick._common.private_files import make_private_folder, open_private
from tallystick._common.text_files import decode_text
from tallystick_node.storage.encryption.errors import KeyUnavailableError
from tallystick_node.storage.encryption.key_services.service_key import ServiceKey, read_options
from tallystick_node.storage.encryption.limits import KEY_FILE_BYTES
from tallystick_node.storage.identity import REFUSED_PIN_NAME

log: Final = logging.getLogger(__name__)

_OF_TOKEN: Final = {"token": "label", "serial": "serial", "manufacturer": "manufacturer_id", "model": "model"}
_ATTRIBUTES: Final = (*_OF_TOKEN, "slot-id", "object", "id", "type")
_OUTAGES: Final = frozenset(
    {"DeviceError", "DeviceRemoved", "SessionClosed", "SessionCount", "SessionHandleInvalid", "TokenNotPresent"}
)
_ADVICE: Final = {
    "PinIncorrect": "the PIN is wrong",
    "PinLocked": "the PIN is locked",
    "MechanismInvalid": "the token has no AES-GCM for this key",
    "MechanismParamInvalid": "the token must accept AES-GCM with a nonce that the caller chooses",
    "NoSuchKey": "the token has no such AES key",
    "MultipleObjectsReturned": "several keys match; add `id` to the URI",
}
_WRONG_PIN: Final = frozenset({"PinIncorrect", "PinInvalid", "PinLenRange"})
_IN_VARIABLE: Final = "variable"
"""The version of every PIN in a variable, since nothing but the PIN itself would show that it has changed."""
_LOCK: Final = threading.Lock()
"""A login holds for all sessions of a process, and the end of one session ends it."""


class Pkcs11Key(ServiceKey):
    """It logs in for each operation, and never repeats a wrong PIN, since tokens lock after a few.

    Attributes:
        refused_pins: the refusals of earlier processes. A node sets it; a command that a person repeats has none.

    Raises:
        ValueError: the URI has another form.
        KeyUnavailableError: the PIN cannot be read.
    """

    def __init__(self, location: str, environment: Mapping[str, str]) -> None:
        if "pin-value" in location:
            raise ValueError("must not contain the PIN: use pin-source=file:/PATH or pin-source=env:NAME")
        path, _, query = location.partition("?")
        self._attributes = read_options(path, ";", _ATTRIBUTES)
        options = read_options(query, "&", ("module-path", "pin-source"))
        if not self._attributes.keys() & {"object", "id"} or options.keys() != {"module-path", "pin-source"}:
            raise ValueError("must be like pkcs11:token=NAME;object=NAME?module-path=LIBRARY&pin-source=file:/PATH")
        if self._attributes.pop("type", "secret-key") != "secret-key":
            raise ValueError("must name an AES key: type=secret-key")
        self.name = "pkcs11:" + ";".join(f"{name}={value}" for name, value in sorted(self._attributes.items()))
        self._module = unquote(options["module-path"])
        self._pin, self._pin_version = _read_pin(unquote(options["pin-source"]), environment)
        self._pkcs11 = import_extra("pkcs11", "pkcs11")
        self._pin_failure: str | None = None
        self.refused_pins: RefusedPins | None = None

    def _encrypt(self, key: bytes) -> bytes:
        return self._with_key(functools.partial(self._encrypted, key))

    def _decrypt(self, wrapped: bytes) -> bytes:
        def decrypt(secret_key: Any) -> bytes:
            try:
                return self._decrypted(wrapped, secret_key)
            except self._pkcs11.PKCS11Error as error:
                if type(error).__name__ in _OUTAGES:
                    raise
            # Tokens report a wrong tag with various codes, also as a general error. So check that the key works.
            self._decrypted(self._encrypted(bytes(KEY_BYTES), secret_key), secret_key)
            raise self._wrong_key()

        return self._with_key(decrypt)

    def _encrypted(self, key: bytes, secret_key: Any) -> bytes:
        nonce = os.urandom(NONCE_BYTES)
        return nonce + bytes(secret_key.encrypt(key, **self._gcm(nonce)))

    def _decrypted(self, wrapped: bytes, secret_key: Any) -> bytes:
        if len(wrapped) <= NONCE_BYTES:
            raise self._wrong_key()
        return bytes(secret_key.decrypt(wrapped[NONCE_BYTES:], **self._gcm(wrapped[:NONCE_BYTES])))

    def _gcm(self, nonce: bytes) -> dict[str, object]:
        return {"mechanism": self._pkcs11.Mechanism.AES_GCM, "mechanism_param": self._pkcs11.GCMParams(nonce)}

    def _with_key(self, use: Callable[[Any], bytes]) -> bytes:
        pkcs11, names = self._pkcs11, self._attributes
        if self._pin_failure:
            raise ServiceRefusedError(self._pin_failure)
        label = unquote(names["object"]) if "object" in names else None
        key_id = unquote_to_bytes(names["id"]) if "id" in names else None
        try:
            with _LOCK, self._log_in() as session:
                self._record_refusal(None)
                return use(session.get_key(pkcs11.ObjectClass.SECRET_KEY, pkcs11.KeyType.AES, label, key_id))
        except pkcs11.PKCS11Error as error:
            kind = type(error).__name__
        if kind in _OUTAGES:
            raise ServiceDownError(f"the token does not answer ({kind})")
        message = _ADVICE.get(kind, f"the token refused AES-GCM with this key, or the login ({kind})")
        self._pin_failure = message if kind.startswith("Pin") else None
        if kind in _WRONG_PIN:
            self._record_refusal(self._pin_version)
        raise ServiceRefusedError(message)

    def _log_in(self) -> Any:
        """Open a session, unless the PIN is known to be wrong, or may be wrong and would lock the token."""
        token, pins = self._token(), self.refused_pins
        if pins is not None and pins.get(self.name) == self._pin_version:
            if self._pin_version != _IN_VARIABLE:
                raise ServiceRefusedError(
                    "the PIN is wrong: the token refused it at an earlier start, and it isn't tried again until its "
                    "file changes. Correct the file, or `touch` it if the token has this PIN now"
                )
            if token.flags & self._pkcs11.TokenFlag.USER_PIN_FINAL_TRY:
                raise ServiceRefusedError(
                    f"the token refused the PIN at an earlier start, and locks after one more wrong PIN. Correct the "
                    f"variable, and delete {pins.path}"
                )
        return token.open(user_pin=self._pin)

    def _record_refusal(self, version: str | None) -> None:
        if self.refused_pins is not None:
            self.refused_pins.set(self.name, version)

    def _token(self) -> Any:
        try:
            library = self._pkcs11.lib(self._module)
        except (RuntimeError, OSError) as error:
            if type(error).__name__ in _OUTAGES:
                raise
            raise ServiceRefusedError(f"cannot load the PKCS#11 library {self._module}") from None
        tokens = [slot.get_token() for slot in library.get_slots(token_present=True)]
        found = [each for each in tokens if self._matches(each)]
        if not found:
            library.finalize()  # the next attempt initialises it again, and sees tokens that were connected since
            raise ServiceDownError("no such token is present")
        if len(found) > 1:
            raise ServiceRefusedError("several tokens match; add `token` or `serial` to the URI")
        return found[0]

    def _matches(self, token: Any) -> bool:
        values = {name: getattr(token, attribute) for name, attribute in _OF_TOKEN.items()}
        values["slot-id"] = str(token.slot.slot_id)
        texts = {name: each.decode("latin-1") if isinstance(each, bytes) else each for name, each in values.items()}
        wanted = {name: unquote(value) for name, value in self._attributes.items() if name in texts}
        is_usable = bool(token.flags & self._pkcs11.TokenFlag.TOKEN_INITIALIZED)
        return is_usable and all(texts[name].strip() == value for name, value in wanted.items())


def _read_pin(source: str, environment: Mapping[str, str]) -> tuple[str, str]:
    """Return the PIN and the version of its source. Messages don't show the source, which may be the PIN by mistake."""
    version = _IN_VARIABLE
    if source.startswith("env:"):
        pin = environment.get(source.removeprefix("env:"), "")
    else:
        path = urlsplit(source).path if source.startswith("file://") else source.removeprefix("file:")
        try:
            with Path(path).expanduser().open("rb") as file:
                status = os.fstat(file.fileno())
                version = f"{status.st_ino}:{status.st_mtime_ns}"
                pin = decode_text(file.read(KEY_FILE_BYTES)).strip()  # a misread PIN counts towards the token's lock
        except OSError, ValueError, RuntimeError:
            pin = ""
    if not (pin := pin.rstrip("\r\n")):
        raise KeyUnavailableError("the file or variable that `pin-source` names is missing, unreadable or empty")
    return pin, version


class RefusedPins:
    """For each master key, the version of the PIN's source that its token refused last.

    Nothing of the PIN is stored, not even a hash: a mistyped PIN is short, and close to the right one. A file with a
    PIN is recognized by its inode and the time of its last change.

    This is kept in the data folder, since a supervisor starts a failed node again and again.
    """

    def __init__(self, folder: Path) -> None:
        self.path = folder / REFUSED_PIN_NAME

    def get(self, key_name: str) -> str | None:
        """Return the version that was refused, or None."""
        return self._read().get(key_name)

    def set(self, key_name: str, version: str | None) -> None:
        """Record a refusal, or forget it (None)."""
        before = self._read()
        after = {name: each for name, each in (before | {key_name: version}).items() if each is not None}
        if after == before:
            return
        try:
            if not after:
                self.path.unlink(missing_ok=True)
                return
            make_private_folder(self.path.parent)
            with open_private(self.path, "wb") as file:
                file.write(json.dumps(after).encode())
        except OSError as error:
            extra = {"event": "refused_pin_not_recorded", "path": str(self.path), "why": error.strerror}
            log.warning("the next start may try a refused PIN again, which can lock the token", extra=extra)

    def _read(self) -> dict[str, str]:
        try:
            with self.path.open("rb") as file:
                found = json.loads(file.read(KEY_FILE_BYTES))
        except OSError, ValueError, RecursionError:
            return {}
        return found if isinstance(found, dict) else {}
