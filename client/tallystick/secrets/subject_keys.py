"""The keys of subjects, kept in a folder or in Vault, in records that are created once and never changed.

    subjects/<hash of the name>   {"format": 1, "id", "key"}
    ids/<id>                      {"subject": <hash of the name>}, written before the key
    erased/<id>                   {"erased": <time>}, written before the key is deleted

A stored value names only the random id, so after an erasure nothing leads from it to the person. It counts as erased
only if `erased/<id>` exists: a store that lacks the key may be another store, or an older copy.
"""

from __future__ import annotations

import abc
import contextlib
import hashlib
import json
import math
import os
import re
import threading
import time
import unicodedata
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from http import HTTPStatus
from pathlib import Path
from typing import Final

from tallystick._common.encryption.key_services import (
    VAULT_PATH,
    ServiceDownError,
    ServiceRefusedError,
    VaultAnswer,
    VaultService,
)
from tallystick._common.private_files import make_private_folder, open_private
from tallystick._common.system import sync_file, sync_folder
from tallystick._connection.token import TokenLike
from tallystick.errors import Denied, Invalid, NotFound, Reason, TallystickError, Unavailable
from tallystick.secrets.limits import SUBJECT_CACHE_S, SUBJECT_CHARS, SUBJECT_KEYS

type Record = Mapping[str, object]

KEY_ID: Final = re.compile(r"[0-9a-f]{32}")
_HEX_256: Final = re.compile(r"[0-9a-f]{64}")
_FORMAT: Final = 1
_CREATIONS: Final = 4
"""Attempts to create a key, while others create and erase it."""

_RECORD_BYTES: Final = 4096


@dataclass(frozen=True, slots=True)
class SubjectKey:
    """The key of a subject, with its random id and the hash of the subject's name."""

    key_id: str
    subject_hash: str
    key: bytes = field(repr=False)


def hash_of(subject: str) -> str:
    """Return the name of a subject in a store. Raises `Invalid` without showing the name, which is personal data."""
    if not isinstance(subject, str) or not subject.strip() or len(subject) > SUBJECT_CHARS:
        raise Invalid(f"subject must be text of 1 to {SUBJECT_CHARS} characters", metadata={"field": "subject"})
    # A name that is typed for an erasure may have its accents composed differently.
    name = unicodedata.normalize("NFC", subject).encode(errors="surrogatepass")
    return hashlib.sha256(b"tallystick subject\0" + name).hexdigest()


class SubjectKeys(abc.ABC):
    """Base class of `FolderKeys` and `VaultKeys`. Its methods block, and may be called on several threads.

    Attributes:
        cache_s: how long a key is used for reading, and so the longest time until an erasure by another program takes
            effect in this one.
    """

    def __init__(self, cache_s: float = SUBJECT_CACHE_S) -> None:
        if not isinstance(cache_s, int | float) or not 0 <= cache_s < math.inf:
            raise Invalid("cache_s must be a number of seconds, at least 0", metadata={"field": "cache_s"})
        self.cache_s = cache_s
        self._lock = threading.Lock()
        self._cache: dict[str, tuple[SubjectKey, float]] = {}
        self._erasures = 0

    @abc.abstractmethod
    def _read(self, name: str, timeout_s: float) -> Record | None:
        """Return a record; an empty one if it cannot be used, and None only if the store says that it has none."""

    @abc.abstractmethod
    def _create(self, name: str, record: Record, timeout_s: float) -> None:
        """Store a record atomically and durably, unless it exists."""

    @abc.abstractmethod
    def _delete(self, name: str, timeout_s: float) -> None:
        """Delete a record durably, with all its versions."""

    def _read_for_writing(self, name: str, timeout_s: float) -> Record | None:
        """Do as `_read`, for a key that data is about to depend on."""
        return self._read(name, timeout_s)

    def erase(self, subject: str, *, timeout_s: float = 10.0) -> None:
        """Destroy the key of a subject, without a client. After a failure, call it again.

        Example:
            FolderKeys("/srv/subject-keys").erase("customer-812")

        Args:
            timeout_s: time limit of each request to the store.

        Raises:
            NotFound: `SUBJECT_KEY_NOT_FOUND`: it was erased before, or the name or the store is another.
            Unavailable, Denied: the store failed or refused, and the key may still exist.
        """
        subject_hash = hash_of(subject)
        name = f"subjects/{subject_hash}"
        if (record := self._read(name, timeout_s)) is None:
            self._forget(subject_hash)
            raise NotFound(
                f"nothing was erased: {self!r} has no key for this subject", reason=Reason.SUBJECT_KEY_NOT_FOUND
            )
        key_id = _text(record, "id", KEY_ID)
        if key_id:
            self._create(f"erased/{key_id}", {"erased": datetime.now(UTC).isoformat(timespec="seconds")}, timeout_s)
        try:
            self._delete(name, timeout_s)
        finally:
            self._forget(subject_hash)
        if self._read(name, timeout_s) == record:
            raise self._unusable("still has the key after it was deleted")
        if key_id:
            self._delete(f"ids/{key_id}", timeout_s)

    def key_for_writing(self, subject_hash: str, timeout_s: float) -> SubjectKey:
        """Return the subject's key, or a new one. It is never cached: data under an erased key would be lost."""
        name = f"subjects/{subject_hash}"
        record = self._read_for_writing(name, timeout_s)
        for _ in range(_CREATIONS):
            if record is not None:
                break
            new_id = os.urandom(16).hex()
            self._create(f"ids/{new_id}", {"subject": subject_hash}, timeout_s)
            self._create(name, {"format": _FORMAT, "id": new_id, "key": os.urandom(32).hex()}, timeout_s)
            record = self._read_for_writing(name, timeout_s)
            if record and record.get("id") != new_id:  # another program was first
                with contextlib.suppress(Denied):  # a program that writes needs no right to erase
                    self._delete(f"ids/{new_id}", timeout_s)
        if record is None:
            raise self._unusable("does not keep the key that was written to it")
        return self._key_of(record, subject_hash)

    def cached_key(self, key_id: str) -> SubjectKey | None:
        """Return a key that was read less than `cache_s` ago. It doesn't block."""
        key, until_s = self._cache.get(key_id, (None, 0.0))
        return key if time.monotonic() < until_s else None

    def key_for_reading(self, key_id: str, timeout_s: float) -> SubjectKey | None:
        """Read and cache the key with this id. Return None if it was erased."""
        erasures, until_s = self._erasures, time.monotonic() + self.cache_s
        subject_hash = _text(self._read(f"ids/{key_id}", timeout_s), "subject", _HEX_256)
        record = self._read(f"subjects/{subject_hash}", timeout_s) if subject_hash else None
        if record is not None and (key := self._key_of(record, subject_hash)).key_id == key_id:
            self._keep(key, until_s, erasures)
            return key
        if self._read(f"erased/{key_id}", timeout_s) is not None:
            return None
        raise NotFound(
            f"{self!r} has neither the key {key_id} nor a record of its erasure", reason=Reason.SUBJECT_KEY_NOT_FOUND
        )

    def _key_of(self, record: Record, subject_hash: str) -> SubjectKey:
        key_id, key = _text(record, "id", KEY_ID), _text(record, "key", _HEX_256)
        if not key_id or not key or record.get("format") != _FORMAT:
            raise self._unusable(f"has a damaged, deleted or newer record subjects/{subject_hash}; restore or erase it")
        return SubjectKey(key_id, subject_hash, bytes.fromhex(key))

    def _keep(self, key: SubjectKey, until_s: float, erasures: int) -> None:
        with self._lock:
            if erasures == self._erasures:  # else it may have been read just before its erasure
                self._cache.pop(key.key_id, None)
                self._cache[key.key_id] = (key, until_s)
            if len(self._cache) > SUBJECT_KEYS:
                del self._cache[next(iter(self._cache))]

    def _forget(self, subject_hash: str) -> None:
        with self._lock:
            self._erasures += 1
            self._cache = {key_id: each for key_id, each in self._cache.items() if each[0].subject_hash != subject_hash}

    def _unusable(self, problem: str) -> Unavailable:
        return Unavailable(f"{self!r} {problem}", reason=Reason.SUBJECT_KEYS_UNAVAILABLE)


def _text(record: Record | None, name: str, form: re.Pattern[str]) -> str:
    """Return a field of a record; empty if it is missing or has another form."""
    value = record.get(name) if record else None
    return value if isinstance(value, str) and form.fullmatch(value) else ""


class FolderKeys(SubjectKeys):
    """A key for each subject, in a folder that only this user may read. Several programs may use it at once.

    The first `seal` creates the folder. Keep it out of the store's folder and its backups: a copy of a key undoes its
    erasure. A record `kind/name` is the file `kind/<two characters of the name>/name`.

    Example:
        client = tallystick.connect("./agents", secrets=[FolderKeys("/srv/subject-keys")])

    Args:
        folder: on a file system with hard links.
        cache_s: longest time until an erasure by another program takes effect in this one.
    """

    def __init__(self, folder: str | Path, *, cache_s: float = SUBJECT_CACHE_S) -> None:
        super().__init__(cache_s)
        self._folder = Path(folder).expanduser().absolute()

    def __repr__(self) -> str:
        return f"FolderKeys({str(self._folder)!r})"

    def _read(self, name: str, timeout_s: float) -> Record | None:  # noqa: ARG002 - the signature of all stores
        with self._failures():
            record = _load(self._path(name))
            if record is None and not (self._folder / "ids").is_dir():
                raise self._unusable("is not a folder with keys of subjects: check the path, and that it is mounted")
            return record

    def _read_for_writing(self, name: str, timeout_s: float) -> Record | None:  # noqa: ARG002
        path = self._path(name)
        with self._failures():
            if (record := _load(path)) is not None:
                # Its creator may not have synced it yet, or was killed before that.
                for folder in path.parents[:3]:
                    sync_folder(folder)
            return record

    def _create(self, name: str, record: Record, timeout_s: float) -> None:  # noqa: ARG002
        path = self._path(name)
        draft = path.with_name(f"{path.name}.{os.urandom(8).hex()}.new")
        with self._failures():
            make_private_folder(path.parent)
            try:
                with open_private(draft, "wb") as file:
                    file.write(json.dumps(record).encode())
                    file.flush()
                    sync_file(file.fileno())
                # Unlike a rename, a link replaces no file. An erasure may have removed the draft.
                with contextlib.suppress(FileExistsError, FileNotFoundError):
                    os.link(draft, path)
            finally:
                draft.unlink(missing_ok=True)
            sync_folder(path.parent)

    def _delete(self, name: str, timeout_s: float) -> None:  # noqa: ARG002
        path = self._path(name)
        with self._failures(), contextlib.suppress(FileNotFoundError):
            # A program that was killed may have left a draft with the same key.
            drafts = [each for each in path.parent.iterdir() if each.name.startswith(f"{path.name}.")]
            for file in (*drafts, path):
                file.unlink(missing_ok=True)
            sync_folder(path.parent)

    def _path(self, name: str) -> Path:
        kind, _, rest = name.partition("/")
        return self._folder / kind / rest[:2] / rest

    @contextlib.contextmanager
    def _failures(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise self._unusable(f"cannot be used: {error.strerror}") from None


def _load(path: Path) -> Record | None:
    try:
        with path.open("rb") as file:
            record = json.loads(file.read(_RECORD_BYTES))
    except FileNotFoundError:
        return None
    except ValueError, RecursionError:
        return {}
    return record if isinstance(record, dict) else {}


class VaultKeys(SubjectKeys):
    """A key for each subject, in a KV engine of version 2 of Vault or OpenBao. It needs the extra `vault`.

    Each record is a secret with one version.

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
