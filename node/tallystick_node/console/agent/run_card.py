"""One run: why it is not running, what it cost, its steps and children on a time axis, and its output."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Hashable, Iterable, Mapping
from contextlib import aclosing
from copy import replace
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from nicegui import ui

from tallystick import RunInfo, Step, StepStatus
from tallystick._model.json import to_time
from tallystick._model.step_names import run_step_of
from tallystick.workflows.values import TRIAL
from tallystick_node.console import formats, limits, paths
from tallystick_node.console.actions import call_button, run_buttons, settle_button
from tallystick_node.console.agent import runs
from tallystick_node.console.agent.log_reads import Head
from tallystick_node.console.agent.runs import Attempt, Outcome, Run, Steps, unix_ms
from tallystick_node.console.agent.trial import TrialBox
from tallystick_node.console.agent.visit import Visit
from tallystick_node.console.runs_page import draw_tags
from tallystick_node.console.view import Job
from tallystick_node.console.widgets import (
    TONES,
    KeyedRows,
    Text,
    clamped,
    folded,
    heading,
    link,
    muted,
    status_tag,
    tag,
    text,
)
from tallystick_node.console.workflows import Details, follow_output, read_details, status_of

_UNFOLD: Final = """(event) => {
    const lines = [...event.target.closest('[role=listitem]').querySelectorAll('details')];
    const open = lines.some((each) => !each.open);
    lines.forEach((each) => { each.open = open });
}"""
"""Unfolds all lines of a step, or folds them again."""


@dataclass(frozen=True, slots=True)
class Lane:
    """A step or a child on the time axis.

    Attributes:
        bars: for each attempt its start and end in Unix milliseconds, and its status. An end of 0 means now.
        status: is shown unless it is "done".
        path: the address of a child.
        extra: draws a button.
    """

    title: str
    status: str
    bars: tuple[tuple[int, int, str], ...]
    took: str = ""
    note: str = ""
    preview: str = ""
    value: str = ""
    error: str = ""
    path: str = ""
    extra: Callable[[], object] | None = field(default=None, compare=False)


def step_lane(
    attempts: list[Attempt], outcomes: Mapping[int, Outcome], head: Head, now_ms: int, cancels_ms: Iterable[int] = ()
) -> Lane:
    """Return the lane of a step. `outcomes` has results and errors by the seqs of their mutations.

    A step that a cancel has ended stores no end, so the first of `cancels_ms` after its beginning stands for that.
    """
    last, (begun_ms, ended_ms) = attempts[-1], runs.span_of(attempts)
    cut_ms = 0 if last.ended_seq else next((each for each in cancels_ms if each >= last.begun_unix_ms), 0)
    is_running = isinstance(last, Step) and runs.is_running(last, head) and not cut_ms
    without_result = "outcome unknown" if run_step_of(last.name) is None else "interrupted"

    def status(attempt: Attempt) -> str:
        if attempt.status is StepStatus.BEGUN:
            return "running" if is_running and attempt is last else without_result
        return "failed" if attempt.status is StepStatus.FAILED else "done"

    def bar(attempt: Attempt) -> tuple[int, int, str]:
        end = 0 if status(attempt) == "running" else attempt.ended_unix_ms or attempt.begun_unix_ms
        return attempt.begun_unix_ms, cut_ms if cut_ms and attempt is last else end, status(attempt)

    is_timed = is_running or (bool(last.ended_seq or cut_ms) and not runs.is_wait(last.name))
    failed = failed_attempt(attempts)
    error, (result, preview, _) = outcomes[failed.ended_seq].text if failed else "", outcomes[last.ended_seq]
    return Lane(
        runs.label(last.name),
        status(last),
        tuple(map(bar, attempts)),
        took=formats.duration((now_ms if is_running else cut_ms or ended_ms) - begun_ms) if is_timed else "",
        note=f"{last.attempt} attempts" if last.attempt > 1 else "",
        preview=preview,
        value=f"→ {result}" if result and last is not failed else "",
        error=f"Attempt {failed.attempt}: {error}" if failed and error and last.attempt > 1 else error,
    )


def failed_attempt(attempts: list[Attempt]) -> Attempt | None:
    """Return the newest attempt that has failed."""
    return next((each for each in reversed(attempts) if each.status is StepStatus.FAILED), None)


def child_lane(child: RunInfo, namespace: str, now_ms: int) -> Lane:
    """Return the lane of a child, with a bar for its time in the queue and one for its work."""
    created, started, ended = unix_ms(child.created), unix_ms(child.started), unix_ms(child.ended)
    bars = [(created, started or ended, "queued"), *([(started, ended, str(child.status))] if started else [])]
    return Lane(
        child.agent,
        status_of(child),
        tuple(bars),
        took=formats.duration((ended or now_ms) - started) if started else "",
        note=" · ".join(filter(None, (child.workflow, formats.usage(child.usage), child.detail))),
        path=paths.agent_path(namespace, child.agent, run=child.id),
    )


class RunCard:
    """Draws one run, and follows its output until `close`. A page has a new card for each run that it shows."""

    def __init__(self, visit: Visit, run: Run) -> None:
        self._visit = visit
        self._steps: tuple[Hashable, Steps] = None, Steps()
        self._details: tuple[Hashable, Details] | None = None
        self._children: list[RunInfo] = []
        self._outcomes: dict[int, Outcome] = {}
        self._usage: Mapping[str, Mapping[str, float]] = {}
        self._stream: tuple[int, Job] | None = None
        self._origin_ms = run.begun_ms
        self._top: KeyedRows[tuple[Callable[..., object], tuple[object, ...]]] = KeyedRows(lambda row: row[0](*row[1]))
        self._top.box.classes(replace="ts-facts ts-top").props(remove="role")
        self._trial = TrialBox(visit.agent) if run.info and run.info.workflow.startswith(TRIAL) else None
        with ui.element().classes("ts-waterfall") as self._chart:
            with ui.element().classes("ts-lane ts-axis ts-muted ts-small"):
                ui.label("Steps")
                with ui.element().classes("ts-ticks"):
                    self._ticks = [ui.label() for _ in range(3)]
            self._lanes = KeyedRows(self._draw_lane)
        self._remark = muted("").classes("ts-small")
        with ui.element().classes("ts-tight") as self._output_box:
            muted("Output").classes("ts-small")
            with ui.element().classes("ts-scroll ts-quote").props('tabindex=0 role=log aria-label="Output"'):
                self._output = Text(limits.OUTPUT_CHARS, at_end=True)
        self._problems = ui.element().classes("ts-problems")
        self._chart.visible = self._output_box.visible = False

    async def show(self, run: Run, head: Head) -> None:
        """Read what has changed, and draw it."""
        agent, info = self._visit.agent, run.info
        if self._steps[0] != (key := (head.branch.hash, head.oldest, run.named)):
            self._steps = key, await runs.read_steps(agent, run)
        steps = self._steps[1]
        if info is not None:
            stage = info.status, info.retries, info.questions, info.due
            if self._details is None or self._details[0] != stage:
                self._details = stage, await read_details(agent.client, agent.name, info.id)
            if not (info.status.has_ended and self._children and all(each.ended for each in self._children)):
                self._children = await runs.read_children(agent, info, steps.starts)
        ends = {each.ended_seq for step in steps.newest for each in (step[-1], failed_attempt(step)) if each}
        unread = list((ends := ends | {run.error_seq}) - self._outcomes.keys())
        texts = await asyncio.gather(*(runs.read_outcome(agent, seq, head) for seq in unread))
        known = self._outcomes | dict(zip(unread, texts, strict=True))
        self._outcomes = {seq: known[seq] for seq in ends}
        now_ms = round(time.time() * 1000)
        lanes = {step[-1].name: self._step_lane(run, step, head, now_ms) for step in steps.newest}
        if self._chart.is_deleted:
            return
        # Children that need attention are the last to be left out.
        for child in sorted(self._children, key=lambda each: each.status == "done")[: limits.RUN_STEPS]:
            lanes[f"{child.agent} {child.id}"] = child_lane(child, agent.namespace, now_ms)
        self._show_top(run, now_ms)
        self._show_lanes(run, {} if self._trial else lanes, now_ms)  # The only step of a trial stores its outcome.
        self._remark.text = _remark(steps, len(self._children))
        self._remark.visible = bool(self._remark.text)
        if info is not None and self._trial is not None:
            await self._trial.show(info)
        if info is not None and (self._stream is None or self._stream[0] != info.retries):
            self.close()
            with self._problems.clear():
                self._stream = info.retries, self._visit.view.keep(partial(self._follow, info.id))

    def close(self) -> None:
        """Stop following the output."""
        if self._stream is not None:
            self._stream[1].cancel()

    def _step_lane(self, run: Run, attempts: list[Attempt], head: Head, now_ms: int) -> Lane:
        visit, name = self._visit, attempts[-1].name
        cancels_ms = *self._steps[1].cancels_ms, run.ended_ms if run.status == "cancelled" else 0
        lane = step_lane(attempts, self._outcomes, head, now_ms, cancels_ms)
        usage = formats.usage(self._usage.get(name.removeprefix(run.prefix), {}))
        lane = replace(lane, note=" · ".join(filter(None, (lane.note, usage))))
        if lane.status == "outcome unknown" and isinstance(last := attempts[-1], Step):
            return replace(lane, extra=partial(settle_button, visit.view, visit.agent, last))
        if run.info is not None and self._outcomes[attempts[-1].ended_seq].has_request:
            return replace(lane, extra=partial(self._call_button, run.info.id, "Request", name))
        if lane.title.startswith("run/") and run_step_of(name) is not None:  # It is the plain run of another agent.
            return replace(lane, path=paths.agent_path(visit.view.namespace, lane.title.removeprefix("run/")))
        return lane

    def _call_button(self, run_id: str, label: str, call_id: str = "") -> None:
        call_button(self._visit.view, self._visit.agent, run_id, label, call_id, may_fork=self._trial is None)

    async def _follow(self, run_id: str) -> None:
        agent = self._visit.agent
        async with aclosing(follow_output(agent.client, agent.name, run_id)) as outputs:
            async for output in outputs:
                if self._stream is not None:
                    self._stream[1].notice.clear()
                self._usage = output.usage
                self._output.show(words := output.text)
                self._output_box.visible = bool(words)
                self._visit.has_news()

    def _show_top(self, run: Run, now_ms: int) -> None:
        details, info = self._details and self._details[1], run.info
        error = details.error if details else self._outcomes[run.error_seq].text
        has_begun = info is None or info.started is not None
        figures = {
            "duration" if run.ended_ms else "since it began": formats.duration((run.ended_ms or now_ms) - run.begun_ms)
            if has_begun
            else "",
            **{name: formats.amount(number) for name, number in (info.usage if info else {}).items()},
            "version": ", ".join(details.info.versions) if details else "",
            "lost workers": str(info.recoveries or "") if info else "",
            "retries": str(info.retries or "") if info else "",
            "continuations": str(info.continuations or "") if info else "",
        }
        parts: dict[Hashable, tuple[Callable[..., object], tuple[object, ...]]] = {
            "title": (self._draw_title, (run.title, run.status, info and info.id, self._visit.rights)),
            "origin": (self._draw_origin, (run.begun_ms, info and replace(info, usage={}, detail=""))),
            "why": (_draw_why, (run.status, error, run.why, details.traceback if details else "")),
            "warnings": (_draw_warnings, (details.info.warnings if details else (),)),
            "figures": (_draw_figures, (figures,)),
            "values": (_draw_values, (details.arguments, details.result) if details and not self._trial else ("", "")),
        }
        self._top.show(parts)

    def _draw_title(self, title: str, status: str, run_id: str | None, rights: frozenset[str]) -> None:
        with ui.element().classes("ts-row"):
            heading(title).classes("ts-text")
            status_tag(status)
            if run_id is not None:
                with ui.element().classes("ts-row q-ml-auto"):
                    self._call_button(run_id, "Calls")
                    run_buttons(self._visit.view, self._visit.agent, run_id, status, rights, self._visit.has_news)

    def _draw_origin(self, begun_ms: int, info: RunInfo | None) -> None:
        facts = [formats.clock(to_time(begun_ms))]
        if info is not None:
            facts.append(f"run {formats.line(info.id)}")
            facts += [f"by the schedule {formats.line(info.schedule)}"] if info.schedule else []
            facts += [f"on {formats.holder(info.worker)}"] if info.worker else []
        with ui.element().classes("ts-row ts-small"):
            muted(" · ".join(facts))
            if info is not None:
                draw_tags(self._visit.view.namespace, info)
            if info is not None and (parent := info.parent) is not None:
                link(
                    f"child of {parent.agent}",
                    paths.agent_path(self._visit.view.namespace, parent.agent, run=parent.id),
                )

    def _show_lanes(self, run: Run, lanes: Mapping[str, Lane], now_ms: int) -> None:
        self._chart.visible = bool(lanes)
        if times := [time or now_ms for lane in lanes.values() for bar in lane.bars for time in bar[:2]]:
            first, span = min(times), max(max(times) - min(times), 1)
            # Bars have their places in milliseconds, so a longer axis draws no lane again.
            self._chart.style(replace=f"--first: {first - self._origin_ms}; --span: {span}")
            for index, tick in enumerate(self._ticks):
                tick.text = formats.duration(first - run.begun_ms + span * index / 2)
        self._lanes.show(dict(sorted(lanes.items(), key=lambda item: item[1].bars[0][0])))

    def _draw_lane(self, lane: Lane) -> None:
        with ui.element().classes("ts-lane"):
            with ui.element().classes("ts-row"):
                name = (link(lane.title, lane.path) if lane.path else text(lane.title)).classes("text-weight-medium")
                if not lane.path and (lane.preview or lane.error or lane.value):
                    name.classes("cursor-pointer").on("click", js_handler=_UNFOLD)
                if lane.status != "done":
                    tag(lane.status, TONES.get(lane.status, ""))
            with ui.element().classes("ts-track").props("aria-hidden=true"):
                for begun_ms, ended_ms, status in lane.bars:
                    end = ended_ms - self._origin_ms if ended_ms else "calc(var(--first) + var(--span))"
                    bar = ui.element().classes(f"ts-bar ts-{TONES.get(status) or 'muted'}")
                    bar.style(f"--from: {begun_ms - self._origin_ms}; --to: {end}")
            muted(lane.took).classes("ts-took")
        if lane.preview:
            clamped(f"({lane.preview})")
        if lane.error:
            clamped(lane.error).classes("ts-bad")
        if lane.value:
            clamped(lane.value)
        if lane.note:
            muted(formats.line(lane.note)).classes("ts-small")
        if lane.extra is not None:
            lane.extra()


def _draw_why(status: str, error: str, why: str, traceback: str) -> None:
    if error or why:
        with ui.element().classes(f"ts-why ts-{TONES.get(status) or 'muted'}"):
            for words in filter(None, (error, why)):
                text(words)
            if traceback:
                with folded("Traceback"):
                    text(traceback, max_chars=limits.OUTPUT_CHARS, mono=True)


def _draw_warnings(warnings: tuple[str, ...]) -> None:
    for warning in warnings[: limits.RUN_STEPS]:
        with ui.element().classes("ts-why ts-warn"):
            text(f"Warning: {warning}.")


def _draw_figures(figures: Mapping[str, str]) -> None:
    with ui.element().classes("ts-figures"):
        for name, figure in figures.items():
            if figure:
                with ui.element():
                    text(figure).classes("ts-figure")
                    muted(name).classes("ts-small")


def _draw_values(arguments: str, result: str) -> None:
    with ui.element().classes("ts-pairs items-baseline"):
        for name, value in (("Arguments", arguments), ("Result", result)):
            if value:
                muted(name)
                clamped(value)


def _remark(steps: Steps, children: int) -> str:
    shown = min(children, limits.RUN_STEPS)
    sentences = (
        f"The tab Log has {formats.count(steps.left_out, 'earlier step')}." if steps.left_out else "",
        "" if steps.is_complete else f"Only {limits.RUN_CALLS:,} steps were read, so newer ones may be missing.",
        f"Of the {steps.starts:,} runs that it started, {shown:,} are shown." if shown < steps.starts else "",
    )
    return " ".join(filter(None, sentences))
