"""Store a checkpoint: one mutation with what differs from the newest one, refused if another writer came first."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final

from tallystick import ops
from tallystick._client import Client
from tallystick._model.listings import BranchInfo
from tallystick._model.log import Operation
from tallystick._model.names import quote
from tallystick.errors import Conflict, Invalid, Reason
from tallystick.integrations.langgraph.saver import holds, items
from tallystick.integrations.langgraph.saver.history import Entry, History, HistoryChanged
from tallystick.integrations.langgraph.saver.names import Place, quote_whole
from tallystick.integrations.langgraph.saver.runs import Run
from tallystick.integrations.langgraph.saver.state import (
    NO_TOKEN,
    Cache,
    Channel,
    Newest,
    newest_of,
    read_state,
    run_path,
)
from tallystick.integrations.langgraph.saver.values import Value
from tallystick.runs.questions import question_log

MUTATION_BYTES: Final = 700 * 1024
"""New values in one mutation. The largest ones beyond it are stored as payloads."""

STATE_BYTES: Final = 4 * 1024 * 1024
"""Values in a state. Beyond it they are moved to payloads, which leaves space for pending writes."""

ATTEMPTS: Final = 5
"""How often an operation starts again because the thread changed meanwhile."""

_OPERATIONS: Final = 2000
"""Operations on lists in one mutation. If more are needed, all values are sent again."""


@dataclass(frozen=True, slots=True)
class Serialized:
    """A checkpoint. `record` has the blobs of the checkpoint without its values, and of its metadata.

    Attributes:
        notes: optional members of the state's `checkpoint` (`state.py`).
        counted: the delta channels that its metadata name. Those with a snapshot in it are not among them.
        versioned: the channels that were ever written.
        left_out: the fields that it has neither changed nor listed, as a graph does with those that it doesn't know.
    """

    id: str
    parent: str
    record: list[bytes]
    values: Mapping[str, Value]
    run_id: object = None
    notes: Mapping[str, Any] = field(default_factory=dict)
    counted: frozenset[str] = frozenset()
    versioned: frozenset[str] = frozenset()
    left_out: frozenset[str] = frozenset()


async def put(
    client: Client, cache: Cache, place: Place, checkpoint: Serialized, may_follow: Callable[[str], bool]
) -> None:
    """Store a checkpoint, if `may_follow` accepts the id of the newest one ("": there is none).

    Raises:
        Conflict: it does not.
    """
    before = cache.get(place.agent) or Newest()
    is_read = False
    for _ in range(ATTEMPTS):
        if before.id == checkpoint.id or may_follow(before.id):
            try:
                cache.keep(place.agent, await _send(client, place, before, checkpoint))
            except HistoryChanged:
                pass
            except Invalid as error:
                if error.reason is not Reason.INVALID_OPERATION or not error.metadata["path"].startswith("/token/"):
                    raise
            else:
                return
        elif is_read:
            break
        state, _ = await read_state(client, place.agent)
        before, is_read = await newest_of(client, state, before), True
    raise _other_writer(place, checkpoint, before.id)


async def _send(client: Client, place: Place, before: Newest, checkpoint: Serialized) -> Newest:
    replaced: list[BranchInfo] = []
    if (needed := _new_hold(before, checkpoint)) is not None:
        entry = Entry(place.agent, 0, {"id": checkpoint.id, "parent": checkpoint.parent})
        replaced = await holds.hold_ancestors(client, await History.read(client, place.agent), entry, needed)
    operations, after = await mutation(client, place, before, checkpoint)
    ended = {id_ for key in before.asked.copy() if key not in after.asked for id_ in before.asked[key]}
    ended -= {id_ for ids in after.asked.values() for id_ in ids}
    await append(client, place, operations, ended)
    await holds.release(client, replaced)
    return after


def is_one_mutation(before: Newest, checkpoint: Serialized) -> bool:
    """Return whether `mutation` is all that a checkpoint needs: no question ends, and no hold moves."""
    return not before.asked and _new_hold(before, checkpoint) is None


async def mutation(
    client: Client, place: Place, before: Newest, checkpoint: Serialized
) -> tuple[list[Operation], Newest]:
    """Return the operations that store a new checkpoint of a thread, and the state after them."""
    checkpoint = replace(checkpoint, notes={**checkpoint.notes, **_delta_notes(before, checkpoint)})
    kept = (checkpoint.left_out - before.delta_channels) & before.channels.keys()
    if kept and checkpoint.parent == before.id:
        earlier = {name: before.channels[name].value for name in sorted(kept)}
        checkpoint = replace(checkpoint, values={**checkpoint.values, **earlier})
    operations, after = await change(client, before, checkpoint)
    if before.token == NO_TOKEN:
        operations += [ops.set("/thread", quote_whole(place.thread_id)), ops.set("/ns", quote_whole(place.ns))]
    if checkpoint.run_id is not None:
        operations.append(ops.set(run_path(checkpoint.run_id), 0))
    return operations, after


def _new_hold(before: Newest, checkpoint: Serialized) -> set[str] | None:
    """Return the channels whose ancestors a checkpoint needs held, or None if its parent's hold fits."""
    needed = set(_delta_notes(before, checkpoint).get("deltas", ()))
    fits = needed == before.deltas if checkpoint.parent == before.id else not needed
    return None if fits else needed


def _delta_notes(before: Newest, checkpoint: Serialized) -> dict[str, list[str]]:
    """Return the delta channels of a checkpoint by their kind (`state.py`).

    In some versions of LangGraph, the metadata of an update or a copy name none. It then has those of the thread.
    """
    others = (checkpoint.counted or before.delta_channels) - checkpoint.values.keys()
    kinds = {
        "deltas": others & checkpoint.versioned,
        "unwritten": others - checkpoint.versioned,
        "snapshots": before.delta_channels & checkpoint.values.keys(),
    }
    return {kind: sorted(names) for kind, names in kinds.items() if names}


async def append(client: Client, place: Place, operations: list[Operation], ended: Collection[str]) -> None:
    """Append a mutation, and end the questions with these ids in the same command."""
    if not ended:
        await client.agent(place.agent).append(*operations)
        return
    async with client.transaction() as team:
        team.agent(place.agent).append(*operations)
        for question_id in ended:
            team.agent(question_log(place.graph_agent, question_id)).delete(missing_ok=True)


async def change(client: Client, before: Newest, checkpoint: Serialized) -> tuple[list[Operation], Newest]:
    """Return the operations that replace the newest checkpoint with another, and the state after them."""
    edits = _edits(before.channels, checkpoint.values)
    record = items.Added(checkpoint.record)
    added = [record, *(each for edit in edits.values() for each in edit.added)]
    await items.move_to_payloads(client, added, MUTATION_BYTES)
    token = secrets.token_hex(8)
    operations = [ops.add("/token", {NO_TOKEN: 0})] if before.token == NO_TOKEN else []
    operations += [ops.delete(f"/token/{before.token}"), ops.set("/token", {token: 0})]
    operations.append(ops.set("/checkpoint", _description(checkpoint, record)))
    operations += [ops.delete(f"/values/{quote(name)}") for name in before.channels if name not in checkpoint.values]
    channels = {}
    for name, value in checkpoint.values.items():
        if name in edits:
            operations += edits[name].operations(f"/values/{quote(name)}")
            stored = edits[name].items()
            channels[name] = Channel(value, stored, items.json_bytes(stored))
        else:
            channels[name] = before.channels[name]
    after = Newest(checkpoint.id, token, channels, notes=checkpoint.notes)
    return operations + _without_older(before, after), after


def _description(checkpoint: Serialized, record: items.Added) -> dict[str, object]:
    return {
        **checkpoint.notes,
        "id": checkpoint.id,
        "parent": checkpoint.parent,
        "channels": [[name, value.is_list] for name, value in checkpoint.values.items()],
        "record": items.to_json(record.items),
    }


def _edits(old: Mapping[str, Channel], new: Mapping[str, Value]) -> dict[str, items.Edit]:
    """Return the changes of the channels that may differ."""
    edits = {}
    for name, value in new.items():
        if name not in old:
            edits[name] = items.replacement((), value.blobs)
        elif value is not old[name].value:
            edits[name] = items.edit(old[name].items, old[name].value.blobs, value.blobs)
    size_bytes = sum(channel.size_bytes for name, channel in old.items() if name in new)
    if size_bytes <= STATE_BYTES and sum(edit.count for edit in edits.values()) <= _OPERATIONS:
        return edits
    return {name: items.replacement(old[name].items if name in old else (), new[name].blobs) for name in new}


async def withdraw_questions(client: Client, place: Place, run: Run) -> None:
    """End the questions that a refused run asked under checkpoints that were never stored."""
    for checkpoint_id in run.asked.keys() - {run.loaded, run.stored}:
        if ended := run.asked.pop(checkpoint_id, None):
            gone = {quote(checkpoint_id): None}
            await append(client, place, [ops.merge("", {"writes": gone, "asked": gone})], ended)


def _without_older(before: Newest, after: Newest) -> list[Operation]:
    """Remove writes and questions of older checkpoints from the state. Those of later ones came early, and stay."""
    own = quote(after.id)
    previous = {quote(before.id)} - {own} if before.id else set()
    asked = before.asked.copy()
    older = previous | {key for key in (*before.written, *asked) if key < own}
    # A write of the previous checkpoint may arrive after this one, so the next checkpoint removes them once more.
    after.written = before.written - older | previous
    after.asked = {key: ids for key, ids in asked.items() if key not in older}
    gone = dict.fromkeys(sorted(older))
    if not gone:
        return []
    return [ops.merge("", {"writes": gone, "asked": gone} if asked else {"writes": gone})]


def _other_writer(place: Place, checkpoint: Serialized, newest: str) -> Conflict:
    found = f"its newest checkpoint is {newest}" if newest else "it has no checkpoint"
    return Conflict(
        f"thread {place.thread_id!r:.100} was changed by another writer: {found}, and this one follows "
        f"{checkpoint.parent or 'none'}. Run the graph again to continue from the newest state",
        metadata={"agent": place.agent, "newest": newest, "parent": checkpoint.parent},
    )
