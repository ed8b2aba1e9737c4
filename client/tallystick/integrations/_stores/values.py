"""Store any JSON value of a user, so that it comes back unchanged. Bytes count as JSON, at any depth.

- A small, ordinary value is stored as it is, and costs no call.
- Any other is stored as `{"$tallystick.json": <its JSON text>}`: one that looks like a reference to a payload or like a
  wrapper, is nested deeply, or has an integer beyond 64 bits, NaN, an infinity or a lone surrogate.
- Secrets are redacted first, since payloads and Base64 would hide them. Strings stay strings, as frameworks expect.
- For a large value a payload takes the place of the text; large bytes are `{"$tallystick.raw": <payload>}`. With
  `"range": [start, end]`, the value is that part of the payload.

In the text, bytes are `{"$b": "<base64>"}`, and each key of the user that begins with `$` has a second `$`.
"""

from __future__ import annotations

import asyncio
import base64
import json
import math
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, cast

from tallystick._model.json import JSON, PAYLOAD, PayloadRef, dumps
from tallystick.errors import Invalid, Reason
from tallystick.runs.current import RUN_GUARD

if TYPE_CHECKING:
    from tallystick._client import Client


INLINE_BYTES: Final = 64 * 1024
"""Larger values are stored as payloads."""
TOTAL_BYTES: Final = 768 * 1024
"""The values of one `pack_all`, packed. The rest of a mutation's 1 MiB is left for paths and other operations."""
DEPTH: Final = 64
"""Nesting of a value that is stored as it is. The rest of the nodes' 100 levels is left for the place where it is."""

_JSON: Final = "$tallystick.json"
_RAW: Final = "$tallystick.raw"
_RANGE: Final = "range"
_RESERVED: Final = "$tallystick."
_BYTES: Final = "$b"
_REFERENCE_BYTES: Final = 160  # of a wrapper with a payload and a range
_SHARED_BYTES: Final = 256 * 1024  # a payload that holds several values is complete at this size
_TRANSFERS: Final = 8  # at a time


async def pack(client: Client, value: object, *, inline_bytes: int = INLINE_BYTES, keep_order: bool = False) -> JSON:
    """Return the form of a value that can be stored in an operation, an event or metadata.

    Tuples come back as lists, and subclasses of JSON types as those types. The result may be the value itself.

    Args:
        inline_bytes: a value that is larger as JSON text is stored as a payload.
        keep_order: keep the order of keys, by storing the value as text. Nodes return a state with sorted keys.

    Raises:
        Invalid: the value is not JSON or bytes.
    """
    value = await client.secrets.redact(value)
    stored, size_bytes = _inline(value, inline_bytes, keep_order=keep_order)
    return stored if size_bytes <= inline_bytes else await _put(client, value)


def redacted_for_run[T](messages: T) -> T:
    """Return messages without the secrets of the calling run, which the client of their store may not know."""
    guard = RUN_GUARD.get()
    return cast("T", guard.redaction.value(messages, keep_types=True)) if guard else messages


async def unpack(client: Client, stored: JSON) -> JSON:
    """Return the value that `pack` or `pack_all` was given.

    Raises:
        NotFound: its payload does not exist any more.
    """
    return _restore(stored, {}) if _reference(stored) is None else (await unpack_all(client, [stored]))[0]


async def pack_all(
    client: Client,
    values: Iterable[object],
    *,
    inline_bytes: int = INLINE_BYTES,
    total_bytes: int = TOTAL_BYTES,
    keep_order: bool = False,
) -> list[JSON]:
    """Pack values for one mutation. If they exceed `total_bytes` together, the largest go to payloads that they share.

    Raises:
        Invalid: a value is not JSON or bytes; or `TOO_LARGE`, the references alone exceed `total_bytes`.
    """
    given = await client.secrets.redact(list(values))
    inlined = [_inline(value, inline_bytes, keep_order=keep_order) for value in given]
    packed = [stored for stored, _ in inlined]
    large = [index for index, (_, size) in enumerate(inlined) if size > inline_bytes]
    small = {index: size for index, (_, size) in enumerate(inlined) if size <= inline_bytes}
    groups = _groups(_excess(small, total_bytes - len(large) * _REFERENCE_BYTES), small)
    for index, stored in zip(large, await transfer_each(lambda index: _put(client, given[index]), large), strict=True):
        packed[index] = stored
    for group in groups:
        for index, stored in zip(group, await _put_shared(client, [given[each] for each in group]), strict=True):
            packed[index] = stored
    return packed


async def unpack_all(client: Client, stored: Iterable[JSON]) -> list[JSON]:
    """Unpack values. Each payload is fetched once.

    Raises:
        NotFound: a payload does not exist any more.
    """
    given = list(stored)
    refs = payloads_of(given)
    payloads = dict(zip(refs, await transfer_each(client.payloads.get, refs), strict=True)) if refs else {}
    return [_restore(each, payloads) for each in given]


def payloads_of(stored: Iterable[JSON]) -> list[PayloadRef]:
    """Return the payloads that packed values refer to, each once."""
    return list({ref: None for each in stored if (ref := _reference(each)) is not None})


def _inline(value: Any, limit_bytes: int, *, keep_order: bool) -> tuple[JSON, int]:
    """Return the form of a value without a payload, and its size; for a value above the limit perhaps only a size."""
    if isinstance(value, str | bytes) and len(value) > limit_bytes:
        return None, len(value)
    if not (keep_order and isinstance(value, dict | list | tuple)) and _is_ordinary(value, DEPTH):
        try:
            return value, len(dumps(value))
        except TypeError:  # an integer beyond 64 bits, or a lone surrogate
            pass
    text = _dump(value)
    stored: Any
    try:
        stored = {_JSON: text.decode()}
    except UnicodeDecodeError:  # a lone surrogate
        stored = {_JSON: text}
    return stored, len(dumps(stored))


def _is_ordinary(value: Any, levels: int) -> bool:
    kind = type(value)
    if kind is dict:
        return levels > 0 and all(
            type(key) is str and key != PAYLOAD and not key.startswith(_RESERVED) and _is_ordinary(item, levels - 1)
            for key, item in value.items()
        )
    if kind is list or kind is tuple:
        return levels > 0 and all(_is_ordinary(item, levels - 1) for item in value)
    return value is None or kind in (str, int, bool, bytes) or (kind is float and math.isfinite(value))


def _excess(sizes: Mapping[int, int], room_bytes: int) -> list[int]:
    """Return the indexes of the values that must go to payloads for all to fit, in order."""
    over_bytes = sum(sizes.values()) + len(sizes) - room_bytes  # with commas
    moved = []
    for index in sorted(sizes, key=sizes.__getitem__, reverse=True):
        if over_bytes <= 0:
            break
        moved.append(index)
        over_bytes -= sizes[index] - _REFERENCE_BYTES
    if over_bytes > 0:
        raise Invalid("too many values for one write: store them in several parts", reason=Reason.TOO_LARGE)
    return sorted(moved)


def _groups(indexes: Sequence[int], sizes: Mapping[int, int]) -> list[list[int]]:
    groups: list[list[int]] = []
    size_bytes = _SHARED_BYTES
    for index in indexes:
        if size_bytes >= _SHARED_BYTES:
            groups.append([])
            size_bytes = 0
        groups[-1].append(index)
        size_bytes += sizes[index]
    return groups


async def _put(client: Client, value: object) -> JSON:
    key, data = (_RAW, bytes(value)) if isinstance(value, bytes) else (_JSON, _dump(value))
    return {key: {**await client.payloads.put(data)}}


async def _put_shared(client: Client, values: Sequence[object]) -> list[JSON]:
    texts = [_dump(value) for value in values]
    ref = await client.payloads.put(b"".join(texts))
    packed: list[JSON] = []
    start = 0
    for text in texts:
        packed.append({_JSON: {**ref}, _RANGE: [start, start + len(text)]})
        start += len(text)
    return packed


def _reference(stored: JSON) -> PayloadRef | None:
    content = stored.get(_JSON, stored.get(_RAW)) if isinstance(stored, dict) else None
    return PayloadRef.of(content) if isinstance(content, dict) else None


def _restore(stored: Any, payloads: Mapping[PayloadRef, bytes]) -> Any:
    if not isinstance(stored, dict) or (_JSON not in stored and _RAW not in stored):
        return stored
    ref = _reference(stored)
    data = stored[_JSON] if ref is None else payloads[ref][slice(*stored.get(_RANGE, (None,)))]
    if _RAW in stored:
        return data
    return json.loads(data if isinstance(data, str) else data.decode(errors="surrogatepass"), object_hook=_unescape)


def _dump(value: object) -> bytes:
    try:
        return json.dumps(_escape(value), ensure_ascii=False, separators=(",", ":")).encode(errors="surrogatepass")
    except RecursionError:
        raise Invalid("the value contains itself, or is nested too deeply for Python", reason=Reason.TOO_DEEP) from None
    except (TypeError, ValueError) as error:
        raise Invalid(f"not JSON: {error}", reason=Reason.INVALID_JSON) from None


def _escape(value: object) -> object:
    if isinstance(value, bytes):
        return {_BYTES: base64.b64encode(value).decode()}
    if isinstance(value, list | tuple):
        return list(map(_escape, value))
    if not isinstance(value, Mapping):
        return value
    escaped = {}
    for key, item in value.items():
        if not isinstance(key, str):
            raise TypeError(f"a key of type {type(key).__qualname__}")
        escaped["$" + key if key.startswith("$") else key] = _escape(item)
    return escaped


def _unescape(members: dict[str, Any]) -> object:
    if _BYTES in members:
        return base64.b64decode(members[_BYTES])
    return {key.removeprefix("$"): item for key, item in members.items()}


async def transfer_each[T, R](transfer: Callable[[T], Awaitable[R]], items: Sequence[T]) -> list[R]:
    """Run a few transfers at a time. After a failure none is left running."""
    results: list[R] = []
    for start in range(0, len(items), _TRANSFERS):
        for result in await asyncio.gather(*map(transfer, items[start : start + _TRANSFERS]), return_exceptions=True):
            if isinstance(result, BaseException):
                raise result
            results.append(result)
    return results
