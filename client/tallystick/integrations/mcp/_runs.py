"""Tools for the runs of workflows: their calls, their holds and their workers."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing, suppress
from typing import Annotated, Final, Literal, TypeAlias

from pydantic import AwareDatetime, Field

from tallystick._client_state.calls import calls_of
from tallystick._model import json_records
from tallystick._model.binary import to_stored
from tallystick.errors import TallystickError
from tallystick.integrations.mcp._pages import list_page, part_at, shortened, time_text, value_page
from tallystick.integrations.mcp._tool import Arguments, Limit, Number, Offset, Pointer, Record, Service, Tool
from tallystick.workflows.handle import RunHandle
from tallystick.workflows.run_calls import RunCall, chosen_call
from tallystick.workflows.store import has_status
from tallystick.workflows.values import RunInfo

_SEARCHED_PAGES: Final = 25
"""One call reads so many pages of the nodes at most, however few of their runs fit."""
_BRIEF_CHARS: Final = 1200
"""A listing leaves out a result or an error that has more than a quarter of this."""

Status: TypeAlias = Literal["queued", "running", "waiting", "held", "done", "failed", "cancelled"]


class ListHolds(Arguments):
    workflow: str = Field(default="", description="Only runs of this workflow.")
    agent: str = Field(default="", description="Only runs of this agent.")
    prefix: str = Field(default="", description="Only runs of the agents whose names begin so.")
    tags: dict[str, str] = Field(default={}, description="Only runs with all of these tags.")
    since: AwareDatetime | None = Field(default=None, description="Only runs that ended, or were created, since then.")
    below: Annotated[Number, Field(description="Only to continue: the value of `next`.")] = 0
    limit: Limit = 50


class ListRuns(ListHolds):
    status: list[Status] = Field(default=[], description="Only runs with one of these.")


async def list_runs(service: Service, given: ListRuns) -> Record:
    """List the runs of workflows, newest first, with their errors or what they wait for.

    A page with `next` may be empty. Use read_run for arguments, results and the members in `omitted`.
    """
    return await _runs_page(service, given, given.status, with_holds=False)


async def list_holds(service: Service, given: ListHolds) -> Record:
    """List the runs that are held because the code no longer repeats their history, newest first.

    Runs with the same `fingerprint` have the same cause. `remedy` is the line of code that would let them continue.
    Only a person can decide about a hold instead, with one of `resolve_commands`. A page with `next` may be empty.
    """
    return await _runs_page(service, given, ["held"], with_holds=True)


async def _runs_page(service: Service, given: ListHolds, wanted: Sequence[str], *, with_holds: bool) -> Record:
    store, numbers = calls_of(service.client).workflows, list[int]()
    rest: Record = {}

    async def records() -> AsyncGenerator[Record]:
        found = store.pages(
            given.prefix, given.agent, given.workflow, wanted, given.since, below=given.below, tags=given.tags
        )
        async with aclosing(found) as pages:
            for _ in range(_SEARCHED_PAGES):
                page = await anext(pages)
                runs = [run for run in page.runs if has_status(run, wanted)][: given.limit + 1]
                errors = await store.error_texts(runs)
                for run in runs:
                    info = await store.info(run, page.now_unix_ms, is_paused=page.is_paused)
                    numbers.append(run.number)
                    yield _listed(info) | (_hold(info) if with_holds else _brief(info, errors.get(run.number, "")))
                if not page.next_below:
                    return
            rest["next"] = {"below": page.next_below}

    page = await list_page("runs", records(), given.limit, service.chars, lambda _: {})
    return page | ({"next": {"below": numbers[len(page["runs"]) - 1]}} if "next" in page else rest)


def _listed(info: RunInfo) -> Record:
    status = "held" if info.is_held else str(info.status)
    times = {"created": time_text(info.created)} | ({"ended": time_text(info.ended)} if info.ended else {})
    tags = _present(tags=info.tags, priority=info.priority)
    return {"agent": info.agent, "id": info.id, "workflow": info.workflow, "status": status} | times | tags


def _brief(info: RunInfo, error: str) -> Record:
    return shortened(_present(error=error, detail=info.detail), _BRIEF_CHARS)


def _hold(info: RunInfo) -> Record:
    return _present(divergence=json_records.divergence(info.divergence), resolve_commands=[*info.resolve_commands])


def _present(**members: object) -> Record:
    return {name: value for name, value in members.items() if value}


class OfRun(Arguments):
    agent: str = Field(description="Name of the run's agent.")
    id: str = Field(description="Id of the run.")


def _handle(service: Service, given: OfRun) -> RunHandle[object]:
    return service.client.agent(given.agent).get_run(given.id)


class ReadRun(OfRun):
    path: Pointer = ""
    offset: Offset = 0


async def read_run(service: Service, given: ReadRun) -> Record:
    """Read a run: its arguments, its result or error, what it waits for, its hold, its worker and its usage.

    A large one comes in pages. Members in `omitted` were too large: read them by a path such as /result.
    """
    info = await _handle(service, given).info()
    return value_page(part_at(to_stored(json_records.whole_run(info)), given.path), given.offset, service.chars)


class ListCalls(OfRun):
    offset: Annotated[Number, Field(description="Index of the first call to return. Counts from 0.")] = 0
    limit: Limit = 100


async def list_calls(service: Service, given: ListCalls) -> Record:
    """List the calls that a run has made, in order: steps, models, tools, questions and waits, with their outcomes.

    A call with a `depth` was made inside the step before it. Use read_call for requests and the members in `omitted`.
    """
    calls = await _handle(service, given).calls()

    async def records() -> AsyncGenerator[Record]:
        for call in calls[given.offset :]:
            yield _call(call)

    page = await list_page("calls", records(), given.limit, service.chars, lambda last: {"offset": last["index"] + 1})
    return {"total": len(calls)} | page


def _call(call: RunCall) -> Record:
    record = {"index": call.index, "call": call.id, "name": call.name, "kind": call.kind, "status": call.status}
    outcome = {"result": to_stored(call.result)} if call.status == "done" else _present(error=call.error)
    rare = _present(depth=call.depth, attempts=call.attempts > 1 and call.attempts)
    return record | {"begun": time_text(call.begun)} | rare | shortened(outcome, _BRIEF_CHARS)


class ReadCall(ReadRun):
    call: str = Field(description="The member `call` of list_calls.")


async def read_call(service: Service, given: ReadCall) -> Record:
    """Read one call of list_calls, or a part of it such as /result or /request/messages, in pages.

    The call of a model has the `request` that the model was given.
    """
    call = chosen_call(await _handle(service, given).calls(), given.call)
    record = json_records.fields(call, _request=None) | {"result": call.result, "request": call.request}
    return value_page(part_at(to_stored(record), given.path), given.offset, service.chars)


class ListWorkers(Arguments):
    workflow: str = Field(default="", description="Only workers that execute this workflow.")
    after: str = Field(default="", description="Only names after this one.")
    limit: Limit = 100


async def list_workers(service: Service, given: ListWorkers) -> Record:
    """List the live workers by name, each with its workflows, its agents, and how many runs it is executing."""

    async def records() -> AsyncGenerator[Record]:
        for each in await service.client.workers():
            if each.name > given.after and (not given.workflow or given.workflow in each.workflows):
                yield json_records.fields(each) | {"workflows": [*each.workflows]}

    return await list_page("workers", records(), given.limit, service.chars, lambda last: {"after": last["name"]})


async def retry_run(service: Service, given: OfRun) -> Record:
    """Queue a failed run again, or have a held one replayed. Finished steps keep their results.

    The step that has failed is made again, although its effect may have happened. Retry only if the user asks for it.
    """
    await _handle(service, given).retry()
    return await _changed(service, given)


class CancelRun(OfRun):
    force: bool = Field(default=False, description="End it at once, without a worker and without its cleanup.")


async def cancel_run(service: Service, given: CancelRun) -> Record:
    """Cancel a run and its children. That can't be undone, so cancel only if the user asks for it.

    A run that has begun ends once a worker has executed its cleanup. One that has ended stays as it is.
    """
    await _handle(service, given).cancel(force=given.force)
    return await _changed(service, given)


async def _changed(service: Service, given: OfRun) -> Record:
    record = {"agent": given.agent, "id": given.id}
    with suppress(TallystickError):  # The change was made, so the model must not get an error.
        record["status"] = str(await _handle(service, given).status())
    return record


TOOLS: Final = (
    Tool(list_runs),
    Tool(list_holds),
    Tool(read_run),
    Tool(list_calls),
    Tool(read_call),
    Tool(list_workers),
    Tool(retry_run, writes=True, destroys=True, is_idempotent=False, flag="operate"),
    Tool(cancel_run, writes=True, destroys=True, flag="operate"),
)
