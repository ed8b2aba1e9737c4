"""The routes for runs of workflows, their output, messages and questions."""

import asyncio
import re
from collections.abc import AsyncGenerator
from copy import replace
from typing import Annotated, Literal
from urllib.parse import quote

from fastapi import APIRouter, Query
from starlette.requests import Request
from starlette.responses import Response

from tallystick._common.cancellation import cancel_all
from tallystick._model import json_records
from tallystick._model.json import JSON
from tallystick._model.question_names import is_hold
from tallystick._model.tags import parse_tags
from tallystick.errors import Invalid, NotFound, Reason, Unavailable
from tallystick.http import limits, models
from tallystick.http.answers import HEADERS, answer, page
from tallystick.http.auth import admit, admitted_tag, auth_of
from tallystick.http.event_stream import END, STREAM_ROUTE, EventStream, failed_stream, until_disconnected
from tallystick.http.need import Need
from tallystick.http.requests import (
    Cursor,
    IdempotencyKey,
    LastEventId,
    Limit,
    Name,
    StrictRoute,
    agent_or_prefix,
    number_in,
    time_in,
)
from tallystick.http.run_stream import READS, Include, RunStream
from tallystick.http.store import Store
from tallystick.runs.questions import Question
from tallystick.v1 import common_pb2
from tallystick.workflows.store import IfBusy, start_request
from tallystick.workflows.tagging import Tagging

router = APIRouter(route_class=StrictRoute)

_Status = Literal["queued", "running", "waiting", "done", "failed", "cancelled", "held"]
_TRACEPARENT = re.compile("[0-9a-f]{2}-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}")
_TRACESTATE = re.compile("[ -~]{1,512}")
_OPTIONS_OF_START = {"id", "at", "timeout", "if_busy"}


@router.post("/v1/agents/{agent}/runs", response_model=models.RunName, status_code=202)
async def start_run(
    request: Request, agent: Name, body: models.NewRun, idempotency_key: IdempotencyKey = None
) -> Response:
    """Store a run of a workflow, which a worker then executes."""
    text = (await request.body()).decode("utf-8-sig")
    store = await admit(request, Need("start", agent, workflow=body.workflow, body=text))
    if body.if_busy == "replace":
        await auth_of(request).check(request, Need("cancel", agent, run_workflow=body.workflow))
    tagging = Tagging().changed(body.tags, body.priority)
    if body.tags:
        await auth_of(request).check(request, Need("tag", agent, workflow=body.workflow, tags=body.tags))
    if body.priority:
        await auth_of(request).check(request, Need("prioritize", agent, workflow=body.workflow, priority=body.priority))
    if reserved := _OPTIONS_OF_START & body.kwargs.keys():
        raise Invalid(f"no workflow has a parameter named {min(reserved)}", metadata={"field": "kwargs"})
    if body.at is not None and body.delay_s is not None:
        raise Invalid("give either at or delay_s", metadata={"field": "at"})
    run_id, at = idempotency_key if body.id is None else body.id, time_in("at", body.at) or body.delay_s
    ref = common_pb2.AgentRef(namespace=store.client.namespace, agent=store.client.agent(agent).name)

    async def start(if_busy: IfBusy) -> str:
        budget = auth_of(request).budget_text(body.workflow)
        options = start_request(ref, body.workflow, run_id, at, body.timeout_s, if_busy, budget)
        tagging.add_to(options)
        auth_of(request).tagging(body.workflow).add_to(options, is_own=False)  # A deploy may change these.
        is_large = len(text) > limits.SMALL_BODY_BYTES
        return await store.start(options, body.args, body.kwargs, _trace_of(request), is_large=is_large)

    started = await auth_of(request).start(request, agent, run_id, body.if_busy, start)
    location = f"runs/{quote(started, safe='')}"  # It is relative, so it holds behind any proxy.
    return answer({"agent": agent, "id": started}, status=202, headers={"Location": location})


def _trace_of(request: Request) -> JSON:
    """Return the W3C trace context of a request. As that standard asks, a malformed header is ignored."""
    parent, state = request.headers.get("traceparent", ""), ",".join(request.headers.getlist("tracestate"))
    if not _TRACEPARENT.fullmatch(parent):
        return None
    return {"traceparent": parent, **({"tracestate": state} if _TRACESTATE.fullmatch(state) else {})}


@router.get("/v1/runs", response_model=models.RunPage)
async def list_runs(
    request: Request,
    agent: str | None = None,
    prefix: str | None = None,
    workflow: str = "",
    status: Annotated[list[_Status] | None, Query()] = None,
    tag: Annotated[list[str] | None, Query(description="Only runs with this tag, as in customer=acme.")] = None,
    *,
    values: Annotated[bool, Query(description="Add the arguments, and the result or the error.")] = False,
    cursor: Cursor = "",
    limit: Limit = 100,
) -> Response:
    """List the runs of an `agent`, of those with a `prefix`, or of all agents, newest first.

    `status=held` selects the runs whose history the code doesn't repeat. Their own `status` is `waiting`. A page can
    be short or empty, so continue until `next_cursor` is null.
    """
    need = replace(agent_or_prefix("runs", agent, prefix), tags=parse_tags(tag or ()))
    store = await admit(request, need)
    if values:
        await auth_of(request).check(request, need := replace(need, reads="run"))
    runs, below = await store.runs(
        need.agent, need.prefix, workflow, status or (), number_in(cursor), limit, tags=tag or (), values=values
    )
    record = json_records.whole_run if values else json_records.run
    items = [auth_of(request).redacted(need.reads, record(run)) for run in runs]
    return answer({"items": items, "next_cursor": str(below) if below else None})


@router.get("/v1/agents/{agent}/runs/{run}", response_model=models.Run)
async def read_run(
    request: Request,
    agent: Name,
    run: Name,
    wait_s: Annotated[float, Query(ge=0, le=limits.WAIT_S, description="Wait this long for the run to end.")] = 0,
) -> Response:
    """Read a run. The answer is 200 also if the run has failed or has not ended, so look at its `status`."""
    need = Need("read", agent, reads="run", run=run)
    store = await admit(request, need)
    handle = store.run_to_read(agent, run)
    if wait_s:
        ending = asyncio.create_task(store.until_ended(handle))
        tasks = (ending, asyncio.create_task(until_disconnected(request.receive)))
        try:
            await asyncio.wait(tasks, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)
        finally:
            await cancel_all(tasks)
        await admit(request, need)
    return answer(auth_of(request).redacted("run", json_records.whole_run(await store.run_reads.run(handle.info))))


@router.post("/v1/agents/{agent}/runs/{run}/cancel", status_code=204)
async def cancel_run(
    request: Request,
    agent: Name,
    run: Name,
    *,
    force: Annotated[bool, Query(description="End the run at once, without letting it clean up.")] = False,
) -> None:
    """Cancel a run and its children, without waiting for their ends. A run that has ended stays as it is."""
    store = await admit(request, Need("cancel", agent, run=run, force=force))
    body = await request.json() if (await request.body()).lstrip().startswith(b"{") else {}
    if (body.get("force") and not force) or body.get("descendants"):
        raise Invalid("a cancel takes no options in its body. Its only option is ?force=true in the query")
    await store.client.agent(agent).get_run(run).cancel(force=force)


@router.post("/v1/agents/{agent}/runs/{run}/retry", status_code=204)
async def retry_run(request: Request, agent: Name, run: Name, idempotency_key: IdempotencyKey = None) -> None:
    """Queue a failed run again, which keeps the results of its steps, or have a held run replayed."""
    store = await admit(request, Need("retry", agent, run=run))
    await auth_of(request).retry(request, store, agent, run, idempotency_key or "")


@router.get("/v1/agents/{agent}/runs/{run}/output", **STREAM_ROUTE)
async def read_output(
    request: Request,
    agent: Name,
    run: Name,
    after: Annotated[str, Query(description="The `seq` of the last event that the reader has.")] = "",
    include: Annotated[list[Include] | None, Query(description="Further events to send.")] = None,
    last_event_id: LastEventId = None,
) -> Response:
    """Stream what a run emits. The data of each event has `seq`, `value`, `step` and `attempt`.

    A `value` event has something that the run has emitted. A `reset` event means that its `step` is attempted again, so
    the earlier values of that step no longer count. The `end` event is the last one, and its value is the run's status.

    With `include=status`, a `status` event has the present status and each later one, and a `failure` event has the
    error. With `include=questions`, a `questions` event lists the run's open questions at first and at each change.
    """
    included = sorted(set(include or ()))

    async def admit_all() -> Store:
        for each in included:
            await admit(request, Need("read", agent, reads=READS[each], run=run))
        return await admit(request, Need("read", agent, reads="output", run=run))

    try:
        store = await admit_all()
    except Unavailable as error:
        return failed_stream(error)
    if (last_event_id or after) == END:
        return Response(status_code=204, headers=HEADERS)
    stream = RunStream(request, store, agent, run, number_in(last_event_id or after, "after"), included)
    return EventStream(stream.follow, admit_all, store.run_reads)


@router.post("/v1/agents/{agent}/messages", status_code=204)
async def send_message(
    request: Request, agent: Name, body: models.NewMessage, idempotency_key: IdempotencyKey = None
) -> None:
    """Add a message to the inbox of an agent, where it stays until a run receives it."""
    receiver = (await admit(request, Need("send", agent))).client.agent(agent)
    await (receiver if body.run is None else receiver.get_run(body.run)).send(body.message, key=idempotency_key)


@router.get("/v1/questions", response_model=models.QuestionPage)
async def list_questions(
    request: Request, agent: str | None = None, prefix: str | None = None, cursor: Cursor = "", limit: Limit = 100
) -> Response:
    """List the open questions of an `agent`, of those with a `prefix`, or of all agents, oldest first."""
    need = agent_or_prefix("questions", agent, prefix)
    client, auth = (await admit(request, need)).client, auth_of(request)
    number_in(cursor.partition(" ")[0])

    async def following() -> AsyncGenerator[Question]:
        found = [each async for each in client.questions(agent=agent, prefix=need.prefix)]
        for question in sorted(found, key=_cursor_of):
            if _cursor_of(question) > cursor and await auth.shows(request, question):
                yield question

    return await page(
        following(), limit, lambda each: auth.redacted("questions", json_records.question(each)), _cursor_of
    )


@router.post("/v1/agents/{agent}/questions/{question}/answer", status_code=204)
async def answer_question(
    request: Request, agent: Name, question: Name, body: models.NewAnswer, idempotency_key: IdempotencyKey = None
) -> None:
    """Answer an open question. The first answer counts, and once the agent has taken it, the question is gone."""
    store = await admit(request, Need("answer", agent, question_id=question))
    if is_hold(question):  # Its answer can repeat a payment, and an older `allow` takes it for any other question.
        text = "this question holds a run. An operator decides about it with `tallystick run resolve`"
        raise NotFound(text, reason=Reason.QUESTION_NOT_FOUND)
    await store.answer(agent, question, body.value, body.cause, idempotency_key, [body.tag, admitted_tag(request)])


def _cursor_of(question: Question) -> str:
    return f"{question.asked_unix_ms:015} {question.agent} {question.id}"
