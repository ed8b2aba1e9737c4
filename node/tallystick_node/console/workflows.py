"""Bounded reads of the runs of workflows.

They use the client's store directly, because `RunHandle` would download large values and leaves out the usage of steps.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing
from dataclasses import dataclass, field, replace
from itertools import groupby
from typing import Any, Final, cast

from tallystick import JSON, Client, RunInfo, RunStatus
from tallystick._model.json import decode
from tallystick.runs.large_results import payload_reference
from tallystick.runs.stored_errors import stored_error_text
from tallystick.secrets.escaping import as_written
from tallystick.v1 import workflow_pb2
from tallystick.workflows.store import WorkflowStore
from tallystick.workflows.values import run_info
from tallystick_node.console import formats, limits

IN_PROGRESS: Final = ("running", "waiting")


@dataclass(slots=True)
class Listing:
    """Runs, the newest first. With `has_more`, the search for them has ended at a limit."""

    runs: list[RunInfo] = field(default_factory=list)
    has_more: bool = False


def prefix_and_agent(pattern: str) -> tuple[str, str]:
    """Convert a name, or a prefix and `*`, to these two fields of a request."""
    return (pattern[:-1], "") if pattern.endswith("*") else ("", pattern)


async def list_runs(client: Client, pattern: str, limit: int, status: Iterable[str] | None = None) -> Listing:
    """Return the newest runs of the agents that match a name, or a prefix and `*`."""
    found, pages_left = Listing(), limits.RUN_PAGES
    async with aclosing(store_of(client).pages(*prefix_and_agent(pattern), "", status)) as pages:
        async for page in pages:
            taken = page.runs[: limit - len(found.runs)]
            found.runs += [run_info(each, page.now_unix_ms, is_paused=page.is_paused) for each in taken]
            found.has_more = len(taken) < len(page.runs) or bool(page.next_below)
            pages_left -= 1
            if len(found.runs) == limit or not pages_left:
                break
    return found


@dataclass(frozen=True, slots=True)
class Details:
    """A run with the start of its values, as text. Each text is "" if the run has no such value."""

    info: RunInfo
    arguments: str
    result: str = ""
    error: str = ""
    traceback: str = ""


async def read_details(client: Client, agent: str, run_id: str) -> Details:
    """Return one run."""
    found = await store_of(client).get(agent, run_id)
    info = run_info(found.run, found.now_unix_ms, is_paused=found.is_paused)
    info = replace(info, warnings=await store_of(client).warnings(found.run))
    arguments, outcome = _arguments_text(as_written(found.run.arguments)), as_written(found.run.result)
    if info.status is not RunStatus.FAILED:
        return Details(info, arguments, "" if outcome is None else value_text(outcome))
    frames = str(outcome.get("traceback") or "") if isinstance(outcome, dict) else ""
    return Details(info, arguments, error=error_text(found.run), traceback=frames[-limits.TEXT_CHARS :])


def error_text(run: workflow_pb2.RunInfo) -> str:
    """Return the start of the error of a failed run."""
    match outcome := as_written(run.result):
        case {"error": error} if text := stored_error_text(error):
            return formats.visible(text)
        case {"lost_workers": int(lost)}:
            return f"It lost {formats.count(lost, 'worker')} without completing a step."
    return value_text(outcome)


def value_text(value: JSON) -> str:
    """Return the start of a stored result. A large one is in a payload, of which only the size is given."""
    if (payload := payload_reference(value)) is not None:
        return f"[{formats.size(payload.size_bytes)} in a payload]"
    return formats.brief(value, limits.TEXT_CHARS)


def _arguments_text(stored: JSON) -> str:
    match stored:
        case {"args": list(args), "kwargs": dict(named)}:
            return formats.arguments(args, named)
    return value_text(stored)


class Output:
    """The end of a run's output, and the usage of its steps. A step's name lacks the run's `steps_prefix` here."""

    def __init__(self) -> None:
        self.usage: defaultdict[str, Counter[str]] = defaultdict(Counter)
        self._pieces: deque[tuple[str, str]] = deque()
        self._chars = 0
        self._is_cut = False

    @property
    def text(self) -> str:
        """The values as one text, in which each step has a paragraph, and the workflow's own text lies between them."""
        paragraphs: defaultdict[str | int, str] = defaultdict(str)
        for position, (step, pieces) in enumerate(groupby(self._pieces, key=lambda each: each[0])):
            paragraphs[step or position] += "".join(piece for _, piece in pieces)
        return "…" * self._is_cut + "\n\n".join(each.rstrip("\n") for each in paragraphs.values())

    def add(self, event: workflow_pb2.OutputEvent) -> None:
        """Take the next event."""
        step = event.step if event.attempt else ""
        if event.kind == workflow_pb2.OUTPUT_KIND_USAGE:
            self.usage[step].update(cast("dict[str, Any]", decode(event.value)))
        elif event.kind == workflow_pb2.OUTPUT_KIND_RESET:
            self._pieces = deque(each for each in self._pieces if each[0] != step)
            self._chars = sum(len(piece) for _, piece in self._pieces)
        elif event.kind == workflow_pb2.OUTPUT_KIND_VALUE and (value := decode(event.value)) != "":
            piece = value if isinstance(value, str) else f"{formats.brief(value)}\n"
            self._pieces.append((step, piece[-limits.OUTPUT_CHARS :]))
            self._chars += len(self._pieces[-1][1])
            self._is_cut |= len(piece) > limits.OUTPUT_CHARS
            while self._chars > limits.OUTPUT_CHARS:
                self._chars -= len(self._pieces.popleft()[1])
                self._is_cut = True


async def follow_output(client: Client, agent: str, run_id: str) -> AsyncGenerator[Output]:
    """Yield the output so far whenever it or the run changes, until the run has ended."""
    store, output = store_of(client), Output()
    request = workflow_pb2.FollowRunRequest(agent=store.ref(agent), id=run_id, wants_output=True)
    async with aclosing(store.follow(lambda stub: stub.FollowRun, request, workflow_pb2.FollowRunResponse)) as stream:
        async for response in stream:
            for event in response.output:
                request.after_seq = event.seq
                output.add(event)
            yield output
            if response.is_last:
                return


def store_of(client: Client) -> WorkflowStore:
    return client._workflows  # noqa: SLF001 - see the docstring of this module
