"""Bounded reads of the runs of workflows.

They use the client's store directly, because `RunHandle` would download large values and leaves out the usage of steps.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing
from copy import replace
from typing import Any, Final, cast

from msgspec import Struct, field

from tallystick import JSON, Client, RunCall, RunInfo, RunStatus
from tallystick._model.json import decode
from tallystick.runs.errors.stored_errors import stored_error_text
from tallystick.runs.errors.tracebacks import shown_traceback
from tallystick.runs.serialization.large_results import payload_reference
from tallystick.secrets.escaping import as_written
from tallystick.v1 import workflow_pb2
from tallystick.workflows.store import WorkflowStore
from tallystick.workflows.values import run_info, why_cancelled
from tallystick_node.console import formats, limits

IN_PROGRESS: Final = ("running", "waiting")
_CANCELLING: Final = "its cancel waits for"


class Listing(Struct):
    """Runs, the newest first. With `has_more`, the search for them has ended at a limit."""

    runs: list[RunInfo] = field(default_factory=list)
    has_more: bool = False


def info_of(run: workflow_pb2.RunInfo, now_unix_ms: int, *, is_paused: bool) -> RunInfo:
    """Convert a run. The `detail` of one that has yet to end says if it has been cancelled."""
    info = run_info(run, now_unix_ms, is_paused=is_paused)
    if not run.cancel or info.status.has_ended:
        return info
    awaited = "its code to end" if info.status is RunStatus.RUNNING else "a worker, which lets the run clean up"
    return replace(info, detail=f"{_CANCELLING} {awaited} ({why_cancelled(run)})")


def status_of(info: RunInfo) -> str:
    """Return the word that all pages have for the status of a run from `info_of`."""
    return "cancelling" if info.detail.startswith(_CANCELLING) else "held" if info.is_held else str(info.status)


def prefix_and_agent(pattern: str) -> tuple[str, str]:
    """Convert a name, or a prefix and `*`, to these two fields of a request."""
    return (pattern[:-1], "") if pattern.endswith("*") else ("", pattern)


async def list_runs(client: Client, pattern: str, limit: int, status: Iterable[str] | None = None) -> Listing:
    """Return the newest runs of the agents that match a name, or a prefix and `*`."""
    found, pages_left = Listing(), limits.RUN_PAGES
    async with aclosing(store_of(client).pages(*prefix_and_agent(pattern), "", status)) as pages:
        async for page in pages:
            taken = page.runs[: limit - len(found.runs)]
            found.runs += [info_of(each, page.now_unix_ms, is_paused=page.is_paused) for each in taken]
            found.has_more = len(taken) < len(page.runs) or bool(page.next_below)
            pages_left -= 1
            if len(found.runs) == limit or not pages_left:
                break
    return found


class Details(Struct, frozen=True):
    """A run with its values, as text. Each text is "" if the run has no such value."""

    info: RunInfo
    arguments: str
    result: str = ""
    error: str = ""
    traceback: str = ""


async def read_details(client: Client, agent: str, run_id: str) -> Details:
    """Return one run."""
    found = await store_of(client).get(agent, run_id)
    info = info_of(found.run, found.now_unix_ms, is_paused=found.is_paused)
    info = replace(
        info, warnings=await store_of(client).warnings(found.run), versions=await store_of(client).versions(found.run)
    )
    arguments, outcome = _arguments_text(as_written(found.run.arguments)), as_written(found.run.result)
    if info.status is not RunStatus.FAILED:
        return Details(info, arguments, "" if outcome is None else value_text(outcome))
    error = stored_error_text(outcome.get("error")) if isinstance(outcome, dict) else ""
    return Details(info, arguments, error=error or error_text(found.run), traceback=shown_traceback(outcome))


def error_text(run: workflow_pb2.RunInfo) -> str:
    """Return the start of the error of a failed run."""
    match outcome := as_written(run.result):
        case {"error": error} if text := stored_error_text(error):
            return formats.visible(text)
        case {"lost_workers": int(lost)}:
            return f"It lost {formats.count(lost, 'worker')} without completing a step."
    return formats.visible(value_text(outcome))


def value_text(value: JSON) -> str:
    """Return a stored result. A large one is in a payload, of which only the size is given."""
    if (payload := payload_reference(value)) is not None:
        return f"[{formats.size(payload.size_bytes)} in a payload]"
    return formats.whole(value)


def call_title(call: RunCall) -> str:
    """Return a call's index and name. Marks show how many steps are around it."""
    return formats.line(f"{call.index}  {'↳ ' * call.depth}{call.name}")


def call_outcome(call: RunCall) -> str:
    """Return a call's error or result; "" if it has neither."""
    return call.error or ("" if call.result is None else f"→ {formats.whole(call.result)}")


def _arguments_text(stored: JSON) -> str:
    match stored:
        case {"args": list(args), "kwargs": dict(named)}:
            return formats.arguments(args, named)
    return value_text(stored)


class Output:
    """A run's output, which nodes limit, and the usage of its steps, whose names lack the run's `steps_prefix` here."""

    def __init__(self) -> None:
        self.usage: defaultdict[str, Counter[str]] = defaultdict(Counter)
        self._passages: list[tuple[str, list[str]]] = []
        self._link = workflow_pb2.RunLink()

    @property
    def text(self) -> str:
        """The values in their order, with a paragraph for each step.

        Steps that take turns would be unreadable, so a paragraph continues until another has begun and ended.
        """
        keys = [step or at for at, (step, _) in enumerate(self._passages)]
        last = {key: at for at, key in enumerate(keys)}
        first, paragraphs, newest_whole = dict[str | int, int](), list[list[str]](), -1
        unended: dict[str | int, tuple[int, list[str]]] = {}
        for at, (key, (_, pieces)) in enumerate(zip(keys, self._passages, strict=True)):
            first.setdefault(key, at)
            before, paragraph = unended.get(key, (-1, []))
            if not paragraph or before < newest_whole:
                paragraphs.append(paragraph := [])
            paragraph += pieces
            unended[key] = at, paragraph
            if at == last[key]:
                newest_whole = max(newest_whole, first[key])
        return "\n\n".join("".join(each).rstrip("\n") for each in paragraphs)

    def follow(self, link: workflow_pb2.RunLink) -> None:
        """Count only the usage of this link of a chain, since the steps of earlier ones aren't shown."""
        if link.number != self._link.number:
            self._link = link
            self.usage.clear()

    def add(self, event: workflow_pb2.OutputEvent) -> None:
        """Take the next event."""
        step = event.step if event.attempt else ""
        if event.kind == workflow_pb2.OUTPUT_KIND_USAGE:
            if not 0 < event.seq <= self._link.outputs:
                figures = cast("dict[str, Any]", decode(event.value))
                self.usage[step.removeprefix(f"{self._link.number}/")].update(figures)
        elif event.kind == workflow_pb2.OUTPUT_KIND_RESET:
            self._passages = [each for each in self._passages if each[0] != step]
        elif event.kind == workflow_pb2.OUTPUT_KIND_VALUE and (value := decode(event.value)) != "":
            if not self._passages or self._passages[-1][0] != step:
                self._passages.append((step, []))
            self._passages[-1][1].append(value if isinstance(value, str) else f"{formats.whole(value)}\n")


async def follow_output(client: Client, agent: str, run_id: str) -> AsyncGenerator[Output]:
    """Yield the output so far whenever it or the run changes, until the run has ended."""
    store, output = store_of(client), Output()
    request = workflow_pb2.FollowRunRequest(agent=store.ref(agent), id=run_id, wants_output=True)
    async with aclosing(store.follow(lambda stub: stub.FollowRun, request, workflow_pb2.FollowRunResponse)) as stream:
        async for response in stream:
            output.follow(response.run.link)
            for event in response.output:
                request.after_seq = event.seq
                output.add(event)
            yield output
            if response.is_last:
                return


def store_of(client: Client) -> WorkflowStore:
    return client._workflows  # noqa: SLF001 - see the docstring of this module
