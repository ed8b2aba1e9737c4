"""Answers with JSON: single records, and pages of listings."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import aclosing
from typing import Final

import orjson
from starlette.responses import Response

from tallystick._model.json import dumps
from tallystick._model.json_records import Record
from tallystick.http import limits

HEADERS: Final = {"Cache-Control": "no-store", "X-Content-Type-Options": "nosniff"}


def encoded(record: Record) -> bytes:
    """Return a record as one line of JSON. What its writer had read is left out, since that names other agents."""
    for part in (record, record.get("checkpoint")):
        if isinstance(part, dict):
            part.pop("observed", None)
    return dumps(record)


def answer(record: Record, *, status: int = 200, headers: Mapping[str, str] | None = None) -> Response:
    """Return an answer with one record."""
    return Response(encoded(record), status, {**HEADERS, **(headers or {})}, "application/json")


async def page[ItemT](
    listing: AsyncGenerator[ItemT],
    limit: int,
    record_of: Callable[[ItemT], Record],
    cursor_of: Callable[[ItemT], object],
) -> Response:
    """Return the first items of a listing, with the cursor of the last one if more follow."""
    items, size_bytes, cursor = list[bytes](), 0, None
    async with aclosing(listing):
        async for item in listing:
            if len(items) == limit or size_bytes > limits.PAGE_BYTES:
                break
            items.append(encoded(record_of(item)))
            size_bytes, cursor = size_bytes + len(items[-1]), str(cursor_of(item))
        else:
            cursor = None
    body = orjson.dumps({"items": [orjson.Fragment(item) for item in items], "next_cursor": cursor})
    return Response(body, headers=HEADERS, media_type="application/json")
