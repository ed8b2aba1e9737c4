"""The keys of subjects, kept outside Tallystick in records that are created once and never changed.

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
import math
import os
import re
import threading
import time
import unicodedata
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Final, TypeAlias

from tallystick.errors import Denied, Invalid, NotFound, Reason, Unavailable
from tallystick.secrets.limits import SUBJECT_CACHE_S, SUBJECT_CHARS, SUBJECT_KEYS

Record: TypeAlias = Mapping[str, object]

KEY_ID: Final = re.compile(r"[0-9a-f]{32}")
_HEX_256: Final = re.compile(r"[0-9a-f]{64}")
_FORMAT: Final = 1
_CREATIONS: Final = 4
"""Attempts to create a key, while others create and erase it."""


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
