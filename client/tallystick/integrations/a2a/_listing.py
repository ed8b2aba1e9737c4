"""List the tasks of an owner, with the filters, the order and the page tokens of the SDK's own stores."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple, cast

from a2a.types import ListTasksRequest, ListTasksResponse, Task
from a2a.utils.constants import DEFAULT_LIST_TASKS_PAGE_SIZE
from a2a.utils.errors import InvalidParamsError
from a2a.utils.task import ListTasksCursor, decode_list_tasks_cursor, decode_page_token, encode_list_tasks_cursor

from tallystick._client import Client
from tallystick.integrations.a2a import _pieces, _tasks

_READS: Final = 8  # at a time


class _Found(NamedTuple):
    cursor: ListTasksCursor
    name: str


async def list_tasks(client: Client, prefix: str, params: ListTasksRequest) -> ListTasksResponse:
    """Return a page of the tasks below a prefix. All summaries are read, since the response has their number.

    Raises:
        InvalidParamsError: the page token is not valid.
    """
    found = []
    async for each in client.states(prefix=prefix, path="/summary"):
        summary = cast("Mapping[str, Any]", each.state)
        if _matches(summary, params):
            found.append(_Found(ListTasksCursor(_timestamp_ns(summary), summary["id"]), each.name))
    found.sort(key=lambda each: each.cursor.sort_key(), reverse=True)
    page_size = params.page_size or DEFAULT_LIST_TASKS_PAGE_SIZE
    rest = _from_token(found, params.page_token)
    page = rest[:page_size]
    tasks = await _read_all(client, [each.name for each in page])
    return ListTasksResponse(
        tasks=[task for task in tasks if _matches(_tasks.summary(task), params)],  # one may have changed meanwhile
        next_page_token=encode_list_tasks_cursor(page[-1].cursor) if len(rest) > len(page) > 0 else "",
        page_size=page_size,
        total_size=len(found),
    )


def _timestamp_ns(summary: Mapping[str, Any]) -> int | None:
    stamp = summary["timestamp"]
    return None if stamp is None else int(stamp[0] * 10**9 + stamp[1])


def _matches(summary: Mapping[str, Any], params: ListTasksRequest) -> bool:
    if params.context_id and summary["context_id"] != params.context_id:
        return False
    if params.status and summary["state"] != params.status:
        return False
    if not params.HasField("status_timestamp_after"):
        return True
    timestamp_ns = _timestamp_ns(summary)
    return timestamp_ns is not None and timestamp_ns >= params.status_timestamp_after.ToNanoseconds()


def _from_token(found: Sequence[_Found], token: str) -> Sequence[_Found]:
    if not token:
        return found
    if (cursor := decode_list_tasks_cursor(token)) is not None:
        return [each for each in found if each.cursor.sort_key() < cursor.sort_key()]
    first_id = decode_page_token(token)  # older SDKs name the first task of the page
    for index, each in enumerate(found):
        if each.cursor.task_id == first_id:
            return found[index:]
    raise InvalidParamsError(f"Invalid page token: {token:.200}")


async def _read_all(client: Client, names: Sequence[str]) -> list[Task]:
    tasks = []
    for start in range(0, len(names), _READS):
        reads = [_tasks.read(client, name) for name in names[start : start + _READS]]
        for stored in await asyncio.gather(*reads, return_exceptions=True):
            if isinstance(stored, BaseException):
                raise stored
            if stored is not None:
                tasks.append(_pieces.join(stored.pieces))
    return tasks
