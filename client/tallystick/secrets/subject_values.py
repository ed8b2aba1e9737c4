"""Encrypt values with the key of a subject, and decrypt those within a state.

    {"$sealed": "1:<id of the key>:<Base64 of nonce, AES-256-GCM of the JSON text, and tag>"}

The ciphertext is bound to the id and to the hash of the subject's name. Its alphabet has no `_`, so that redaction
never takes a part of it for a token.
"""

from __future__ import annotations

import asyncio
import base64
import re
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager
from typing import Any, Final

from tallystick._common.encryption.keys import Cipher, derive
from tallystick._model.json import MAX_DEPTH, PAYLOAD, JSONLike, decode, encode
from tallystick.errors import Invalid, NotFound, Reason, Unavailable
from tallystick.secrets.limits import FETCHES, SUBJECT_KEYS
from tallystick.secrets.subject_keys import KEY_ID, SubjectKey, SubjectKeys, hash_of

SEALED: Final = "$sealed"
ERASED: Final = "$erased"

_FORM: Final = re.compile(rf"1:({KEY_ID.pattern}):([A-Za-z0-9+/]+)")
_PAYLOAD_KEY: Final = re.compile(rb'[{,]"' + re.escape(PAYLOAD).encode() + rb'":')


async def seal(keys: SubjectKeys, value: JSONLike, subject: str, timeout_s: float) -> dict[str, str]:
    """Implement `Secrets.seal`."""
    subject_hash, plain = hash_of(subject), encode(value)
    if _PAYLOAD_KEY.search(plain):
        raise Invalid(
            "the value refers to a payload, which would stay unencrypted and then be collected: encrypt its content",
            metadata={"field": "value"},
        )
    async with _time_limit(keys, timeout_s):
        key = await asyncio.to_thread(keys.key_for_writing, subject_hash, timeout_s)
    message = base64.b64encode(_cipher(key).encrypt(plain)).rstrip(b"=")
    return {SEALED: f"1:{key.key_id}:{message.decode()}"}


async def unseal(keys: SubjectKeys, value: Any, subject: str | None, timeout_s: float, *, mark_erased: bool) -> Any:
    """Implement `Secrets.unseal`."""
    subject_hash = None if subject is None else hash_of(subject)
    key_ids: dict[str, None] = {}
    value = _replaced(value, lambda text: key_ids.setdefault(_parts(text)[0]) or {SEALED: text})
    found = await _keys_by_id(keys, key_ids, timeout_s)

    def decrypted(text: object) -> Any:
        key_id, message = _parts(text)
        if (key := found[key_id]) is None:
            if mark_erased:
                return {ERASED: True}
            raise NotFound("the subject of a value was erased", reason=Reason.SUBJECT_ERASED)
        if subject_hash not in {None, key.subject_hash}:
            raise Invalid("a value belongs to another subject", metadata={"field": "subject"})
        if (plain := _cipher(key).decrypt(base64.b64decode(message + "=="))) is None:
            raise _changed()
        return decode(plain)

    return _replaced(value, decrypted)


async def erase(keys: SubjectKeys, subject: str, timeout_s: float) -> None:
    """Implement `Secrets.erase_subject`."""
    async with _time_limit(keys, timeout_s):
        await asyncio.to_thread(keys.erase, subject, timeout_s=timeout_s)


async def _keys_by_id(keys: SubjectKeys, key_ids: Collection[str], timeout_s: float) -> dict[str, SubjectKey | None]:
    if len(key_ids) > SUBJECT_KEYS:
        raise Invalid(
            f"the value has parts of {len(key_ids)} subjects; the limit is {SUBJECT_KEYS}",
            reason=Reason.TOO_LARGE,
            metadata={"limit": str(SUBJECT_KEYS)},
        )
    found = {key_id: keys.cached_key(key_id) for key_id in key_ids}
    missing = [key_id for key_id, key in found.items() if key is None]
    async with _time_limit(keys, timeout_s):
        for start in range(0, len(missing), FETCHES):
            batch = missing[start : start + FETCHES]
            reads = (asyncio.to_thread(keys.key_for_reading, key_id, timeout_s) for key_id in batch)
            found.update(zip(batch, await asyncio.gather(*reads), strict=True))
    return found


@asynccontextmanager
async def _time_limit(keys: SubjectKeys, timeout_s: float) -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(timeout_s):
            yield
    except TimeoutError:
        message = f"{keys!r} did not answer within {timeout_s:g} s"
        raise Unavailable(message, reason=Reason.SUBJECT_KEYS_UNAVAILABLE) from None


def _cipher(key: SubjectKey) -> Cipher:
    return Cipher(derive(key.key, "subject", f"{key.key_id}:{key.subject_hash}".encode()))


def _parts(text: object) -> tuple[str, str]:
    """Return the id of the key, and the message."""
    match = _FORM.fullmatch(text) if isinstance(text, str) else None
    if match is None or len(match[2]) % 4 == 1:
        raise _changed()
    return match[1], match[2]


def _changed() -> Invalid:
    return Invalid(f"a `{SEALED}` value was changed, or written by a newer version", reason=Reason.INVALID_VALUE)


def _replaced(value: Any, replace: Callable[[object], Any], depth: int = 0) -> Any:
    """Return a copy of a value, with each encrypted part replaced."""
    if not isinstance(value, dict | list | tuple):
        return value
    if depth >= MAX_DEPTH:
        raise Invalid(f"the value is nested deeper than {MAX_DEPTH} levels", reason=Reason.TOO_DEEP)
    if not isinstance(value, dict):
        return [_replaced(item, replace, depth + 1) for item in value]
    if value.keys() == {SEALED}:
        return replace(value[SEALED])
    return {name: _replaced(item, replace, depth + 1) for name, item in value.items()}
