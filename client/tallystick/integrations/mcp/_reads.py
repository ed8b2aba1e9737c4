"""Tools that read agents."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Annotated, Final, TypeAlias

from pydantic import Field

from tallystick._model.binary import to_stored
from tallystick._model.log import STATE, DecidedMutation, Operation, OperationKind
from tallystick.errors import Invalid, NotFound, Reason
from tallystick.history.diff import diff
from tallystick.integrations._conversations import Message, conversation_of
from tallystick.integrations.mcp._pages import list_page, part_at, pinned, time_text, value_page
from tallystick.integrations.mcp._tool import Arguments, Limit, Number, OfAgent, Offset, Pointer, Record, Service, Tool

After: TypeAlias = Annotated[str, Field(description="Only names after this one.")]


class Listing(Arguments):
    prefix: str = Field(default="", description="Only names that begin so.")
    after: After = ""
    limit: Limit = 100


async def list_agents(service: Service, given: Listing) -> Record:
    """List the agents by name, each with the end of its log (seq), its newest checkpoint and its last change."""
    records = (
        {"agent": info.name, "seq": info.seq, "time": time_text(info.time)}
        | ({"checkpoint": info.checkpoint} if info.checkpoint else {})
        | ({"lease_holder": info.lease.holder} if info.lease and info.lease.is_held else {})
        async for info in service.client.agents(prefix=given.prefix, after=given.after)
    )
    return await list_page("agents", records, given.limit, service.chars, lambda last: {"after": last["agent"]})


class ReadState(OfAgent):
    path: Pointer = ""
    seq: Number | None = Field(default=None, description="Read the state after this mutation, not the newest one.")
    checkpoint: str | None = Field(default=None, description="Read the state at this checkpoint, not the newest one.")
    offset: Offset = 0


async def read_state(service: Service, given: ReadState) -> Record:
    """Read an agent's state, a JSON value, or a part of it: now, or at a seq or a checkpoint.

    Returns `value` and its `seq`. A large value comes in pages. Members in `omitted` were too large: read them by path.
    """
    snapshot = await service.agent(given).read(seq=given.seq, checkpoint=given.checkpoint, path=given.path)
    page = value_page(to_stored(snapshot.state), given.offset, service.chars)
    return {"seq": snapshot.seq} | (page if given.checkpoint is not None else pinned(page, seq=snapshot.seq))


class ReadConversation(OfAgent):
    seq: Number | None = Field(default=None, description="Read the conversation after this mutation.")
    skip: Number = Field(default=0, description="Leave out this many of the newest messages.")
    limit: Limit = 50
    offset: Number | None = Field(
        default=None, description="Return only the first message's text, from this character."
    )


async def read_conversation(service: Service, given: ReadConversation) -> Record:
    """List the messages of a framework's thread or session, such as langgraph/THREAD/graph, newest first.

    A text in `omitted` was too large: call again with the `skip` of its message and offset 0.
    """
    agent = service.agent(given)
    snapshot = await agent.read(seq=given.seq)
    found = await conversation_of(service.client, agent, snapshot.state, snapshot.seq, given.skip + given.limit + 1)
    if found is None:
        raise Invalid("this agent is no thread or session of a framework: use read_state")
    messages = found.messages[::-1][given.skip :]
    if given.offset is not None and messages:
        page = value_page(messages[0].text, given.offset, service.chars)
    else:
        records = (each.to_json() | {"skip": skip} async for skip, each in _numbered(messages, given.skip))
        page = await list_page("messages", records, given.limit, service.chars, lambda last: {"skip": last["skip"] + 1})
    note = {"note": found.note} if found.note else {}
    return {"seq": snapshot.seq, "framework": found.framework} | note | pinned(page, seq=snapshot.seq)


async def _numbered(messages: list[Message], start: int) -> AsyncGenerator[tuple[int, Message]]:
    for pair in enumerate(messages, start):
        yield pair


class ReadLog(OfAgent):
    after_seq: Number = Field(
        default=0, description="Begin after this seq. For the newest 10, give the agent's seq minus 10."
    )
    limit: Limit = 50


async def read_log(service: Service, given: ReadLog) -> Record:
    """List an agent's mutations, oldest first: changes of the state, and events, each with author, time and cause.

    Members in `omitted` were too large: use read_mutation.
    """
    records = (_mutation(each) async for each in service.agent(given).log(after_seq=given.after_seq))
    return await list_page("mutations", records, given.limit, service.chars, lambda last: {"after_seq": last["seq"]})


class ReadMutation(OfAgent):
    seq: Number
    path: Pointer = ""
    offset: Offset = 0


async def read_mutation(service: Service, given: ReadMutation) -> Record:
    """Read one mutation of read_log, or a part of it such as /payload or /operations/0/value, in pages."""
    async with aclosing(service.agent(given).log(after_seq=max(given.seq - 1, 0))) as log:
        found = await anext(log, None)
    if found is None or found.seq != given.seq:
        raise NotFound(f"the log has no mutation {given.seq}", reason=Reason.SEQ_NOT_FOUND)
    return value_page(part_at(_mutation(found), given.path), given.offset, service.chars)


def _mutation(mutation: DecidedMutation) -> Record:
    record: Record = {"seq": mutation.seq, "time": time_text(mutation.time), "actor": mutation.actor}
    if mutation.cause:
        record["cause"] = mutation.cause
    if mutation.kind != STATE:
        record |= {"event": mutation.kind, "payload": to_stored(mutation.payload)}
    if mutation.operations:
        record["operations"] = [_operation(each) for each in mutation.operations]
    return record


def _operation(operation: Operation) -> Record:
    record: Record = {"op": str(operation.kind), "path": operation.path}
    return record if operation.kind is OperationKind.DELETE else record | {"value": to_stored(operation.value)}


class DiffStates(OfAgent):
    from_seq: Number | None = Field(default=None, description="The older state; 0 is the empty one before the log.")
    from_checkpoint: str | None = Field(default=None, description="In place of from_seq.")
    to_seq: Number | None = Field(default=None, description="The newer state. Default: the newest.")
    to_checkpoint: str | None = Field(default=None, description="In place of to_seq.")
    to_branch: str | None = Field(default=None, description="The branch of the newer state, if it is another one.")
    offset: Number = Field(default=0, description="First change to return. Counts from 0.")
    limit: Limit = 100


async def diff_states(service: Service, given: DiffStates) -> Record:
    """List the changes between two states of an agent, as a JSON Patch that also has the values `before`.

    Members in `omitted` were too large: use read_state with the change's path and from_seq or to_seq.
    """
    if given.from_seq is None and given.from_checkpoint is None and given.to_branch is None:
        raise Invalid("give from_seq, from_checkpoint or to_branch")
    agent = service.agent(given)
    old = await agent.read(seq=given.from_seq, checkpoint=given.from_checkpoint)
    new = await agent.on_branch(given.to_branch or given.branch).read(seq=given.to_seq, checkpoint=given.to_checkpoint)
    changes = diff(old.state, new.state)

    async def records() -> AsyncGenerator[Record]:
        for change in changes[given.offset :]:
            yield to_stored(change.to_json())

    page = await list_page("changes", records(), given.limit, service.chars, lambda _: {})
    page = pinned(page, offset=given.offset + len(page["changes"]))
    page = page if given.from_checkpoint is not None else pinned(page, from_seq=old.seq)
    page = page if given.to_checkpoint is not None else pinned(page, to_seq=new.seq)
    return {"from_seq": old.seq, "to_seq": new.seq, "total": len(changes)} | page


class ListCheckpoints(OfAgent):
    before: str | None = Field(default=None, description="Only checkpoints older than the one of this name.")
    limit: Limit = 50


async def list_checkpoints(service: Service, given: ListCheckpoints) -> Record:
    """List an agent's checkpoints, newest first. A checkpoint is a name for a seq of its log."""
    listed = service.agent(given).checkpoints(newest_first=True, before=given.before, limit=given.limit + 1)
    records = (
        {"checkpoint": each.name, "seq": each.seq, "time": time_text(each.time), "actor": each.actor}
        | ({"metadata": to_stored(each.metadata)} if each.metadata else {})
        async for each in listed
    )
    return await list_page(
        "checkpoints", records, given.limit, service.chars, lambda last: {"before": last["checkpoint"]}
    )


class ListBranches(Arguments):
    agent: str = Field(description="Name of the agent.")
    after: After = ""
    limit: Limit = 100


async def list_branches(service: Service, given: ListBranches) -> Record:
    """List an agent's branches by name. Up to fork_seq, a branch has the log of its parent."""
    records: AsyncGenerator[Record] = (
        {"branch": info.name, "seq": info.seq, "time": time_text(info.time)}
        | ({"parent": info.parent, "fork_seq": info.fork_seq} if info.parent else {})
        async for info in service.client.agent(given.agent).branches()
        if info.name > given.after
    )
    return await list_page("branches", records, given.limit, service.chars, lambda last: {"after": last["branch"]})


TOOLS: Final = (
    Tool(list_agents),
    Tool(read_state),
    Tool(read_conversation),
    Tool(read_log),
    Tool(read_mutation),
    Tool(diff_states),
    Tool(list_checkpoints),
    Tool(list_branches),
)
