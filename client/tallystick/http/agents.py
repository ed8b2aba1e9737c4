"""The routes for agents, their logs and checkpoints, their events, and contexts."""

from collections.abc import Callable
from functools import partial
from typing import Annotated, Literal

from fastapi import APIRouter, Query
from starlette.requests import Request
from starlette.responses import Response

from tallystick import ops
from tallystick._model import json_records
from tallystick._model.listings import AgentInfo
from tallystick._model.log import MAIN, Mutation, Operation, Revision
from tallystick.errors import Invalid
from tallystick.http import models
from tallystick.http.answers import answer, page
from tallystick.http.auth import admit, auth_of
from tallystick.http.conditions import ConditionalWriter, tags
from tallystick.http.event_stream import STREAM_ROUTE, EventStream
from tallystick.http.need import Need
from tallystick.http.requests import (
    Branch,
    Cursor,
    IdempotencyKey,
    IfMatch,
    LastEventId,
    Limit,
    Name,
    StrictRoute,
    agent_or_prefix,
    number_in,
    time_in,
)

router = APIRouter(route_class=StrictRoute)

_Seq = Annotated[int | None, Query(ge=0, lt=2**53)]


@router.get("/v1/agents", response_model=models.AgentPage)
async def list_agents(
    request: Request,
    prefix: str = "",
    order: Literal["name", "newest"] = "name",
    cursor: Cursor = "",
    limit: Limit = 100,
) -> Response:
    """List the agents whose names begin with `prefix`. The order `newest` begins with the one that was written last."""
    client = (await admit(request, Need("read", prefix=prefix, reads="agents"))).client

    def record_of(agent: AgentInfo) -> json_records.Record:
        return auth_of(request).redacted("agents", json_records.agent_info(agent))

    if order == "name":
        return await page(client.agents(prefix=prefix, after=cursor), limit, record_of, lambda a: a.name)
    listing = client.agents(prefix=prefix, newest_first=True, before=Revision.parse(cursor) if cursor else None)
    return await page(listing, limit, record_of, lambda agent: agent.revision)


@router.get("/v1/agents/{agent}/state", response_model=models.State)
async def read_state(
    request: Request,
    agent: Name,
    branch: Branch = MAIN,
    seq: _Seq = None,
    checkpoint: str | None = None,
    time: models.Time | None = None,
    path: Annotated[str, Query(description="A JSON Pointer: return only this part of the state.")] = "",
    last: Annotated[
        int | None, Query(ge=1, lt=2**31, description="Of a list, only this many items at its end.")
    ] = None,
) -> Response:
    """Read the newest state, or that at a `seq`, a `checkpoint` or a `time`. The ETag is its seq.

    The header `State-Tag` has a tag for `If-Match` that, unlike the seq, doesn't match a later agent of the same name.
    """
    is_newest = seq is None and checkpoint is None and time is None
    need = Need("read", agent, reads="state" if is_newest else "history", branch=branch)
    log = (await admit(request, need)).client.agent(agent, branch=branch)
    found = await log.read(seq=seq, checkpoint=checkpoint, time=time_in("time", time), path=path, last=last)
    return answer(
        auth_of(request).redacted(need.reads, json_records.snapshot(found)), headers=tags(found.seq, found.hash)
    )


@router.post("/v1/agents/{agent}/log", response_model=models.Appended)
async def append(
    request: Request,
    agent: Name,
    body: models.NewMutation,
    branch: Branch = MAIN,
    idempotency_key: IdempotencyKey = None,
    if_match: IfMatch = None,
) -> Response:
    """Append one mutation to the log. The first one creates the agent."""
    client = (await admit(request, Need("write", agent, branch=branch))).client
    done = await ConditionalWriter(client, agent, branch, if_match).append(_mutation(body), idempotency_key)
    return answer(
        {"seq": done.seq, "revision": str(done.revision), "replayed": done.replayed}, headers=tags(done.seq, done.hash)
    )


@router.get("/v1/agents/{agent}/log", response_model=models.MutationPage)
async def read_log(
    request: Request,
    agent: Name,
    branch: Branch = MAIN,
    after_seq: _Seq = None,
    cursor: Cursor = "",
    limit: Limit = 100,
) -> Response:
    """List the mutations of the log, oldest first."""
    log = (await admit(request, Need("read", agent, reads="log", branch=branch))).client.agent(agent, branch=branch)
    listing = log.log(after_seq=number_in(cursor) or after_seq or 0, limit=limit + 1)
    return await page(listing, limit, json_records.mutation, lambda mutation: mutation.seq)


@router.post("/v1/agents/{agent}/checkpoints", response_model=models.Checkpoint, status_code=201)
async def create_checkpoint(
    request: Request,
    agent: Name,
    body: models.NewCheckpoint,
    branch: Branch = MAIN,
    idempotency_key: IdempotencyKey = None,
    if_match: IfMatch = None,
) -> Response:
    """Give the end of the log a name."""
    client = (await admit(request, Need("write", agent, branch=branch))).client
    writer = ConditionalWriter(client, agent, branch, if_match)
    made = await writer.checkpoint(body.name, body.metadata, idempotency_key)
    return answer(json_records.checkpoint(made), status=201, headers=tags(made.seq, made.hash))


@router.get("/v1/agents/{agent}/checkpoints", response_model=models.CheckpointPage)
async def list_checkpoints(
    request: Request, agent: Name, branch: Branch = MAIN, prefix: str = "", cursor: Cursor = "", limit: Limit = 100
) -> Response:
    """List the checkpoints whose names begin with `prefix`, newest first."""
    log = (await admit(request, Need("read", agent, reads="checkpoints", branch=branch))).client.agent(
        agent, branch=branch
    )
    listing = log.checkpoints(newest_first=True, before=cursor or None, prefix=prefix, limit=limit + 1)
    return await page(listing, limit, json_records.checkpoint, lambda checkpoint: checkpoint.name)


@router.get("/v1/events", **STREAM_ROUTE)
async def watch(
    request: Request,
    agent: str | None = None,
    prefix: str | None = None,
    after: Annotated[str | None, Query(description="The `revision` of a state. Default: from now on.")] = None,
    last_event_id: LastEventId = None,
) -> Response:
    """Stream the committed events of an `agent`, of those with a `prefix`, or of the namespace, each once and in order.

    The data of an event has its `type`, such as `mutation`, `checkpoint` or `deleted`, and its `agent`.
    """
    need = agent_or_prefix("events", agent, prefix)
    store = await admit(request, need)
    start = last_event_id or after
    follow = partial(store.watches.follow, need.agent, need.prefix, None if start is None else Revision.parse(start))
    return EventStream(follow, partial(admit, request, need), store.run_reads)


@router.get("/v1/contexts/{context}", response_model=models.Context)
async def read_context(request: Request, context: Name, version: str | None = None) -> Response:
    """Read a shared document as it is now, or as a saved `version` has it."""
    client = (await admit(request, Need("read", context=context, reads="context"))).client
    return answer({"context": context, "content": await client.stored_context(context).to_json(version)})


def _mutation(body: models.NewMutation) -> Mutation:
    if (body.operations is None) == (body.kind is None) or (body.kind is None and body.payload is not None):
        raise Invalid("a mutation has either operations, or a kind and a payload", metadata={"field": "operations"})
    if body.kind is not None:
        return Mutation.event(body.kind, body.payload, cause=body.cause, schema_version=body.schema_version)
    return Mutation.of(*map(_operation, body.operations or ()), cause=body.cause, schema_version=body.schema_version)


def _operation(given: models.NewOperation) -> Operation:
    # Defaults would be dangerous here: without its path, a `set` would replace the whole state.
    needed = {"delete": {"path"}, "replace": {"value"}}.get(given.kind, {"path", "value"})
    if given.model_fields_set - {"kind"} != needed and not (given.kind == "replace" and _is_whole(given)):
        raise Invalid(
            f"the operation {given.kind} takes {' and '.join(sorted(needed))}", metadata={"field": "operations"}
        )
    make: Callable[..., Operation] = getattr(ops, given.kind)
    return make(*(getattr(given, name) for name in sorted(needed)))


def _is_whole(given: models.NewOperation) -> bool:
    """Return whether it has the form in which the log shows a `replace`: with a value and the empty path."""
    return "value" in given.model_fields_set and not given.path
