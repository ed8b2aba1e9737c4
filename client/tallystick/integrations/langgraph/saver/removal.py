"""Remove checkpoints with their data, and copy or delete whole threads.

A log loses only its start. So if the checkpoints to keep are not simply the newest ones, they are first written to
another agent. One mutation then changes `/cut`, from which on readers no longer see the others, and the log is
compacted up to there. After an interruption, the next call does what is left.
"""

from __future__ import annotations

import secrets
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection
from contextlib import aclosing, suppress
from functools import partial
from typing import Final

from langgraph.checkpoint.serde.base import SerializerProtocol

from tallystick import ops
from tallystick._client import Client
from tallystick._model.log import Consistency, Mutation, Operation, OperationKind
from tallystick._model.names import quote
from tallystick._model.owned_names import prefix_of_questions
from tallystick.errors import AlreadyExists, Conflict, Invalid, NotFound, QuotaExceeded, Reason
from tallystick.integrations.langgraph.saver import checkpoints, holds, reading, values, writes
from tallystick.integrations.langgraph.saver.checkpoints import Serialized
from tallystick.integrations.langgraph.saver.history import Entry, History, HistoryChanged
from tallystick.integrations.langgraph.saver.names import KEPT, Names, effects_agent, quote_whole
from tallystick.integrations.langgraph.saver.state import Newest, State, channels_of, id_of, newest_of, run_path
from tallystick.runs.questions import question_log

_BATCH_BYTES: Final = 512 * 1024
_BATCH_MUTATIONS: Final = 500

type Choice = Callable[[History], Awaitable[list[Entry]]]
"""Returns the checkpoints to keep, newest first."""


async def agents_below(client: Client, prefix: str) -> list[str]:
    """Return the names of the agents with a prefix."""
    return [info.name async for info in client.agents(prefix=prefix, consistency=Consistency.LINEARIZABLE)]


async def delete_thread(client: Client, names: Names, thread_id: str) -> None:
    """Delete a thread with its questions: in one command, unless it has more agents than a transaction takes."""
    graph = names.place(thread_id).agent
    try:
        async with client.transaction() as team:
            team.delete_prefix(names.thread(thread_id))
            team.delete_prefix(prefix_of_questions(graph))
    except QuotaExceeded:
        with suppress(NotFound):
            await client.agent(graph).delete()  # first, so that no run continues with a part of the thread
        await client.team(prefix_of_questions(graph)).delete()
        await client.team(names.thread(thread_id)).delete()


async def copy_thread(client: Client, names: Names, source_id: str, target_id: str) -> None:
    """Copy the agents of a thread. That of its graph is the last one, so the copy is complete once it is visible."""
    source, target = names.thread(source_id), names.thread(target_id)
    graph, there = names.place(source_id).agent, await agents_below(client, target)
    if names.place(target_id).agent in there:
        raise AlreadyExists(f"thread {target_id!r:.100} exists: delete it first", reason=Reason.AGENT_EXISTS)
    for agent in sorted(await agents_below(client, source), key=lambda agent: agent == graph):
        name = target + agent.removeprefix(source)
        if name in there:  # of an interrupted copy
            await client.agent(name).delete()
        copy = await client.agent(agent).copy_to(name)
        if names.has_checkpoints(name):
            await copy.append(ops.set("/thread", quote_whole(target_id)))
    for agent in filter(names.has_checkpoints, await agents_below(client, target)):  # branches are not copied
        await reading.retry_if_changed(agent, partial(_hold_newest, client, agent, None))


async def prune(client: Client, names: Names, serde: SerializerProtocol, thread_id: str) -> None:
    """Keep the newest checkpoint of each namespace, and the ancestors that its delta channels need."""

    async def newest(history: History) -> list[Entry]:
        entry = await history.at(client, 0)
        return [] if entry is None else await _with_needed(client, serde, history, entry)

    for agent in filter(names.has_checkpoints, await agents_below(client, names.thread(thread_id))):
        await _keep_only(client, serde, agent, newest)


async def delete_runs(client: Client, names: Names, serde: SerializerProtocol, run_ids: Collection[str]) -> None:
    """Remove the checkpoints of some runs from all threads.

    Raises:
        Invalid: a delta channel of a thread needs one of them.
    """

    async def others(history: History) -> list[Entry]:
        await history.read_all(client)
        runs = [(each, (await reading.metadata_of(client, serde, each)).get("run_id")) for each in history.entries]
        kept = [entry for entry, run_id in runs if run_id is None or str(run_id) not in run_ids]
        needed = await _with_needed(client, serde, history, kept[0]) if kept else []
        if {entry.id for entry in needed} - {entry.id for entry in kept}:
            raise Invalid(
                f"a delta channel of agent {history.agent!r} is rebuilt from the checkpoints of these runs: "
                "delete the later runs too, or the thread",
                metadata={"field": "run_ids", "agent": history.agent},
            )
        return kept

    agents: set[str] = set()
    for path in sorted({run_path(run_id) for run_id in run_ids}):
        states = client.states(prefix=names.prefix, path=path, consistency=Consistency.LINEARIZABLE)
        agents.update([each.name async for each in states])
    for agent in sorted(filter(names.has_checkpoints, agents)):
        await _keep_only(client, serde, agent, others)


async def _with_needed(client: Client, serde: SerializerProtocol, history: History, entry: Entry) -> list[Entry]:
    chain, _ = await history.ancestors(client, entry, await _delta_channels(client, serde, entry))
    return [entry, *(ancestor for ancestor, _ in chain)]


async def _delta_channels(client: Client, serde: SerializerProtocol | None, entry: Entry) -> list[str]:
    """Return the channels that need ancestors. Those of older savers' checkpoints are found only with a serializer."""
    if serde is None or "deltas" in entry.stored:
        return list(entry.stored.get("deltas", ()))
    record, metadata = (values.load(serde, blob) for blob in await reading.record_of(client, entry.stored))
    counted, stored = metadata.get("counters_since_delta_snapshot") or {}, dict(entry.stored["channels"])
    return [name for name in counted if name in record["channel_versions"] and name not in stored]


async def _hold_newest(client: Client, agent: str, serde: SerializerProtocol | None) -> None:
    """Move the holds of an agent to what its newest checkpoint needs."""
    history = await History.read(client, agent)
    if (entry := await history.at(client, 0)) is not None:
        channels = await _delta_channels(client, serde, entry)
        await holds.release(client, await holds.hold_ancestors(client, history, entry, channels))


async def _keep_only(client: Client, serde: SerializerProtocol, agent: str, choose: Choice) -> None:
    async def attempt() -> None:
        below = await agents_below(client, f"{agent}/")  # first, so that it has nothing of later calls
        history = await History.read(client, agent)
        kept = await choose(history)
        if not history.entries:
            return
        try:
            cut = await _cut(client, history, kept)
        except Conflict as error:
            raise HistoryChanged from error
        if kept:
            await _hold_newest(client, agent, serde)
        if cut:
            await client.agent(agent).compact(before=cut["seq"])
        needed = {effects_agent(agent, entry.id) for entry in kept} | {agent + cut.get("older", "")}
        for name in below:
            if kept and name not in needed:
                await _delete(client, name)

    await reading.retry_if_changed(agent, attempt)


async def _cut(client: Client, history: History, kept: list[Entry]) -> State:
    """Hide all other checkpoints, and return the new `/cut`. The log gets a mutation, so other calls start again."""
    cut: State = history.state.get("cut", {})
    operations: list[Operation] = []
    if kept and await history.at(client, len(kept)) is None:
        pass
    elif kept and await _are_alone_at_end(client, history, kept):
        cut = {"seq": kept[-1].seq}
    elif kept:
        older = f"{KEPT}{secrets.token_hex(8)}"
        await _write_older(client, history, kept, history.agent + older)
        cut, operations = {"seq": history.seq + 1, "older": older}, await _new_start(client, history, kept[0])
    is_newest_kept = bool(kept) and kept[0].id == id_of(history.state)
    asked = {} if is_newest_kept else history.state.get("asked", {})
    async with client.transaction() as team:
        part = team.agent(history.agent, expected_seq=history.seq)
        if kept:
            part.append(*operations, ops.set("/cut", cut))
        else:
            part.delete()
            team.delete_prefix(f"{history.agent}/")
        for question_id in {question_id for ids in asked.values() for question_id in ids}:
            team.agent(question_log(history.agent, question_id)).delete(missing_ok=True)
    return cut if kept else {}


async def _are_alone_at_end(client: Client, history: History, kept: list[Entry]) -> bool:
    """Return whether the log from the oldest of these checkpoints on has nothing of others."""
    oldest = kept[-1]
    if oldest.agent != history.agent or kept != history.entries[: len(kept)]:
        return False
    state = await history.state_of(client, oldest)
    tail = History(history.agent, {"cut": {"seq": oldest.seq}}, history.seq)
    await tail.read_all(client)
    keys = {quote(entry.id) for entry in kept}
    is_in_log = any(writes.has_more(state, key) for key in keys)
    return not is_in_log and all(key in keys or key > quote(kept[0].id) for key in tail.later)


async def _write_older(client: Client, history: History, kept: list[Entry], name: str) -> None:
    """Write checkpoints and their writes to a new agent."""
    batch: list[Mutation] = []
    seq = size_bytes = 0
    async with aclosing(_mutations(client, history, kept)) as mutations:
        async for operations in mutations:
            if size_bytes > _BATCH_BYTES or len(batch) == _BATCH_MUTATIONS:
                seq = (await client.agent(name).append_many(batch, expected_seq=seq)).seq
                batch, size_bytes = [], 0
            batch.append(Mutation.of(*operations))
            size_bytes += sum(len(each.path) + len(each.value_json) for each in operations)
    await client.agent(name).append_many(batch, expected_seq=seq)


async def _mutations(client: Client, history: History, kept: list[Entry]) -> AsyncGenerator[list[Operation]]:
    before = Newest()
    async with aclosing(history.states(client, kept[::-1])) as states:
        async for entry, state in states:
            operations, before = await _restore(client, before, state)
            yield operations
            groups = await history.groups(client, entry.id, state)
            adding = [writes.add_operation(entry.id, group) for group in groups]
            # A group that came early is found twice: in the state and in the log.
            for operation in {each.path if each.kind is OperationKind.SET else each: each for each in adding}.values():
                yield [operation, ops.delete("/writes")]


async def _new_start(client: Client, history: History, newest: Entry) -> list[Operation]:
    """Return the operations after which the state has this checkpoint, and no writes of older ones."""
    before = await newest_of(client, history.state)
    if newest.id == before.id:
        gone = {key: None for key in before.written if key < quote(newest.id)}
        return [ops.merge("/writes", gone)]
    operations, _ = await _restore(client, before, await history.state_of(client, newest))
    return [*operations, ops.merge("", {"writes": None, "asked": None}), writes.only_in_log(newest.id)]


async def _restore(client: Client, before: Newest, state: State) -> tuple[list[Operation], Newest]:
    stored = state["checkpoint"]
    channels = await channels_of(client, state, before.blocks())
    record = await reading.record_of(client, stored)
    by_name = {name: channel.value for name, channel in channels.items()}
    checkpoint = Serialized(stored["id"], stored["parent"], record, by_name, notes=stored)
    return await checkpoints.change(client, before, checkpoint)


async def _delete(client: Client, agent: str) -> None:
    async with client.transaction() as team:
        team.agent(agent).delete(missing_ok=True)
