"""Store several calls of a run with one command. Each keeps its own mutation in the log."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from tallystick._client import Client
from tallystick._client_state.calls import calls_of
from tallystick._model.log import Mutation, Operation
from tallystick._model.names import quote
from tallystick.errors import Invalid, QuotaExceeded
from tallystick.integrations._stores.connection import Work
from tallystick.integrations.langgraph.saver import checkpoints, deltas, runs, writes
from tallystick.integrations.langgraph.saver.checkpoints import Serialized
from tallystick.integrations.langgraph.saver.names import Place
from tallystick.integrations.langgraph.saver.state import Cache, Newest, Recent
from tallystick.integrations.langgraph.saver.writes import TaskWrites

COMMAND_BYTES: Final = 512 * 1024
"""A command takes no further call once its values have this size."""


@dataclass(frozen=True, slots=True)
class Call:
    """A call of `put` or `put_writes`.

    Attributes:
        alone: stores it by itself, whatever that takes.
        size_bytes: the size of its new values.
        may_follow: as for `checkpoints.put`.
    """

    content: Serialized | TaskWrites
    alone: Work[None]
    size_bytes: int
    may_follow: Callable[[str], bool] = lambda _newest: True


@dataclass(frozen=True, slots=True)
class Sender:
    """Stores the calls of a run, and keeps what the saver knows of its thread up to date."""

    cache: Cache
    histories: Recent[deltas.Known]
    place: Place
    run: runs.Run

    async def send(self, client: Client, calls: Sequence[Call]) -> None:
        """Store calls in their order, until one fails."""
        with runs.recording_errors():
            while calls:
                before = self.cache.get(self.place.agent) or Newest()
                mutations, after = await self._mutations(client, before, calls)
                count = max(len(mutations), 1)
                if not (mutations and await self._append(client, mutations, before, after)):
                    for call in calls[:count]:
                        await call.alone(client)
                calls = calls[count:]

    async def _mutations(self, client: Client, newest: Newest, calls: Sequence[Call]) -> tuple[list[Mutation], Newest]:
        """Return the mutations of the first calls that need nothing else, and the state after them."""
        mutations, size_bytes = [], 0
        operations: list[Operation]
        for call in calls:
            content = call.content
            if isinstance(content, TaskWrites):
                if content.task_id in newest.asked.get(quote(content.checkpoint_id), {}).values():
                    break
                groups = await writes.groups_of(client, content)
                operations = [writes.add_operation(content.checkpoint_id, group) for group in groups]
            elif call.may_follow(newest.id) and checkpoints.is_one_mutation(newest, content):
                operations, newest = await checkpoints.mutation(client, self.place, newest, content)
            else:
                break
            mutations.append(Mutation.of(*operations))
            size_bytes += sum(len(each.value_json) for each in operations)
            if size_bytes >= COMMAND_BYTES:
                break
        return mutations, newest

    async def _append(self, client: Client, mutations: list[Mutation], before: Newest, after: Newest) -> bool:
        """Return False if the mutations were refused. Sent alone, each call finds out why, and may get around it."""
        agent = self.place.agent
        try:
            appended = await client.agent(agent).append_many(mutations)
        except Invalid, QuotaExceeded:
            return False
        if after is not before:
            self.cache.keep(agent, after)
            self.run.stored = after.id
        if calls_of(client).guard is None:  # if secrets are redacted, the log differs from what was sent
            deltas.note_own(self.histories, agent, before.id, mutations, appended)
        return True
