"""Results of limited size. One that is not complete has `next`: the arguments that change for the following call."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Iterable
from contextlib import aclosing
from datetime import datetime
from itertools import islice
from typing import Any, Final

import orjson

from tallystick._model.json import pointer, split_pointer
from tallystick.errors import Invalid, NotFound, Reason
from tallystick.integrations.mcp._tool import Record

_KEY_CHARS: Final = 200
_SHARE: Final = 4
"""A member or an item is left out if it would fill more than this part of a page."""


def text_of(value: object) -> str:
    """Return compact JSON text."""
    return orjson.dumps(value).decode()


def time_text(time: datetime) -> str:
    """Return a time in ISO 8601, to the second."""
    return f"{time:%Y-%m-%dT%H:%M:%SZ}"


def part_at(value: Any, path: str) -> Any:
    """Return the part of a value at a JSON Pointer.

    Raises:
        NotFound: there is none.
    """
    tokens = split_pointer(path)
    for depth, token in enumerate(tokens):
        if isinstance(value, dict) and token in value:
            value = value[token]
        elif isinstance(value, list) and _is_index(token, len(value)):
            value = value[int(token)]
        else:
            raise NotFound(f"there is no value at {pointer(*tokens[: depth + 1])}", reason=Reason.PATH_NOT_FOUND)
    return value


def _is_index(token: str, length: int) -> bool:
    return token.isascii() and token.isdecimal() and len(token) <= len(str(length)) and int(token) < length


def value_page(value: Any, offset: int, chars: int) -> Record:
    """Return a value as `value`; of a large one the items, keys or characters from `offset` on that fit.

    Raises:
        Invalid: the offset is beyond the end.
    """
    if not offset and len(text_of(value)) <= chars:
        return {"value": value}
    total = len(value) if isinstance(value, str | list | dict) else 0
    if offset >= total:
        raise Invalid(f"the offset is {offset}, but the value has only {total} items, keys or characters")
    page = {"value": _text_from(value, offset, chars)} if isinstance(value, str) else _members(value, offset, chars)
    end = offset + len(page["value"])
    return {**page, "offset": offset, "total": total} | ({"next": {"offset": end}} if end < total else {})


def _text_from(text: str, offset: int, chars: int) -> str:
    part = text[offset : offset + chars]
    while (size := len(text_of(part))) > chars:  # escapes take up to six characters
        part = part[: len(part) * chars // size]
    return part


def _members(value: list[Any] | Record, offset: int, chars: int) -> Record:
    is_object = isinstance(value, dict)
    pairs: Iterable[tuple[Any, Any]] = value.items() if isinstance(value, dict) else enumerate(value)
    shown, omitted, left = {}, [], chars
    for index, (whole_key, item) in islice(enumerate(pairs), offset, None):
        is_long = is_object and len(whole_key) > _KEY_CHARS
        key = f"{whole_key[:_KEY_CHARS]}<cut: key {index}>" if is_long else whole_key
        is_large = len(text_of(item)) > chars // _SHARE
        member = _note(item) if is_large else item
        left -= len(text_of(member)) + 1 + (is_object + is_large) * (len(text_of(key)) + 1)
        if left < 0:
            break
        shown[key] = member
        if is_large:
            omitted.append(key)
    return {"value": shown if is_object else list(shown.values())} | ({"omitted": omitted} if omitted else {})


def _note(value: Any) -> str:
    if isinstance(value, str):
        return f"<omitted: text of {len(value)} characters>"
    kind = f"object with {len(value)} keys" if isinstance(value, dict) else f"list of {len(value)} items"
    return f"<omitted: {kind}, {len(text_of(value))} characters>"


def shortened(record: Record, chars: int) -> Record:
    """Return an item of a listing with notes in place of its large members, whose keys are in `omitted`."""
    omitted = [key for key, value in record.items() if len(text_of(value)) > chars // _SHARE]
    if not omitted:
        return record
    return record | {key: _note(record[key]) for key in omitted} | {"omitted": omitted}


async def list_page(
    name: str, records: AsyncGenerator[Record], limit: int, chars: int, after: Callable[[Record], Record]
) -> Record:
    """Return the first items of a listing as `name`. `after` returns the arguments that continue after an item."""
    shown: list[Record] = []
    left = chars
    last: Record = {}
    async with aclosing(records):
        async for record in records:
            item = shortened(record, chars)
            left -= len(text_of(item)) + 1
            if shown and (left < 0 or len(shown) == limit):
                return {name: shown, "next": after(last)}
            shown.append(item)
            last = record
    return {name: shown}


def pinned(page: Record, **arguments: object) -> Record:
    """Return the page with further arguments for the next one, so that both are of the same state."""
    return page | {"next": page["next"] | arguments} if "next" in page else page
