"""Find the threads of a saver and the ids of their checkpoints, without loading values.

LangGraph's interface has only `list`, which loads every checkpoint, and which has no order across threads that all
savers share. So LangGraph's own savers are asked directly, and only unknown ones through `list`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing
from functools import partial
from typing import Final

from langgraph.checkpoint.base import CheckpointTuple
from langgraph.checkpoint.memory import InMemorySaver

from tallystick._client import Client
from tallystick._model.names import unquote
from tallystick.integrations.langgraph.moving_calls import BlockingCalls, Calls, database_of, finish
from tallystick.integrations.langgraph.moving_objects import Saver, without_classes
from tallystick.integrations.langgraph.names import Names
from tallystick.integrations.langgraph.saver import TallystickSaver

PAGE: Final = 1000
"""Threads that are listed at a time."""


def list_threads(saver: Saver) -> Iterator[str]:
    """Yield the id of each thread of a saver once. Threads may be deleted meanwhile.

    It reads no checkpoints from `TallystickSaver` and from LangGraph's savers for SQLite, Postgres and memory. Any
    other saver has to list all of them.

    Example:
        for thread_id in list_threads(saver):
            saver.delete_thread(thread_id)
    """
    threads = Threads(BlockingCalls(), saver)
    while (page := finish(threads.next_page())) is not None:
        yield from page


async def alist_threads(saver: Saver) -> AsyncIterator[str]:
    """Do the same as `list_threads`, with the async methods of the saver."""
    threads = Threads(Calls(), saver)
    while (page := await threads.next_page()) is not None:
        for thread_id in page:
            yield thread_id


class Threads:
    """One listing of a saver's threads."""

    def __init__(self, calls: Calls, saver: Saver) -> None:
        self._calls, self._saver = calls, saver
        self._after: str | None = None
        self._last: str | None = None
        self._has_ended = False

    async def next_page(self) -> list[str] | None:
        """Return further ids, perhaps none; None at the end."""
        saver = self._saver
        if self._has_ended:
            return None
        if isinstance(saver, TallystickSaver):
            return await self._calls.work(saver, partial(self._of_agents, saver._names))  # noqa: SLF001
        if database_of(saver):
            return await self._of_table()
        self._has_ended = True
        if isinstance(saver, InMemorySaver):
            return [thread_id for thread_id, spaces in list(saver.storage.items()) if any(spaces.values())]
        found: dict[str, None] = {}

        def take(each: CheckpointTuple) -> None:
            found[each.config["configurable"]["thread_id"]] = None

        await self._calls.each(without_classes(saver), "list", take, None)
        return list(found)

    async def _of_table(self) -> list[str]:
        where, parameters = ("", ()) if self._after is None else ("WHERE thread_id > ?", (self._after,))
        sql = f"SELECT DISTINCT thread_id FROM checkpoints {where} ORDER BY thread_id LIMIT {PAGE}"  # noqa: S608
        page = [thread_id for (thread_id,) in await self._calls.query(self._saver, sql, *parameters)]
        self._has_ended, self._after = len(page) < PAGE, page[-1] if page else None
        return page

    async def _of_agents(self, names: Names, client: Client) -> list[str]:
        listed = client.states(prefix=names.prefix, after=self._after or "", path="/thread", limit=PAGE)
        async with aclosing(listed):
            states = [each async for each in listed]
        page = []
        for each in states:
            if not names.has_checkpoints(each.name) or not isinstance(each.state, str):
                continue
            thread_id = unquote(each.state)
            # The agents of a thread are listed one after the other. A copy has the id of its source for a moment.
            if each.name.startswith(names.thread(thread_id)) and thread_id != self._last:
                page.append(thread_id)
                self._last = thread_id
        self._has_ended, self._after = len(states) < PAGE, states[-1].name if states else None
        return page


async def checkpoint_ids(calls: Calls, saver: Saver, thread_id: str) -> dict[str, list[str]]:
    """Return the ids of a thread's checkpoints by their namespace, oldest first."""
    ids: defaultdict[str, list[str]] = defaultdict(list)

    def take(each: CheckpointTuple) -> None:
        ids[each.config["configurable"].get("checkpoint_ns", "")].append(each.checkpoint["id"])

    if database_of(saver):
        sql = "SELECT checkpoint_ns, checkpoint_id FROM checkpoints WHERE thread_id = ?"
        for ns, checkpoint_id in await calls.query(saver, sql, str(thread_id)):
            ids[ns].append(checkpoint_id)
    else:
        await calls.each(saver, "list", take, {"configurable": {"thread_id": thread_id}})
    return {ns: sorted(each) for ns, each in ids.items()}
