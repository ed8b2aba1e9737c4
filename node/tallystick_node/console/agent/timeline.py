"""The timeline as a picture. Zooming reads the range again, with as much detail as fits."""

from __future__ import annotations

import itertools
import time
from collections.abc import Iterator
from typing import Any, Final, Literal, NamedTuple

from nicegui import events, ui

from tallystick import LeaseChange, StepStatus, Timeline, TimelineLease
from tallystick._model.step_names import readable_name
from tallystick_node.console import formats, limits
from tallystick_node.console.agent.log_reads import Head
from tallystick_node.console.agent.points import Zoom
from tallystick_node.console.agent.rows import icon_button
from tallystick_node.console.agent.visit import Visit
from tallystick_node.console.formats import clock, holder, line
from tallystick_node.console.widgets import muted

# Stored text is only in the data. These constant functions draw it as plain text. The picture is SVG, so that it can
# take its colours from the stylesheet's variables.
_DRAW_MARK: Final = """(params, api) => {
  const lane = api.value(0), colour = `var(--ts-${api.value(4)})`, grid = params.coordSys, isPin = api.value(7);
  const [from, y] = api.coord([api.value(1), lane]), to = api.coord([api.value(2), lane])[0];
  const left = Math.max(from, grid.x), width = Math.min(to, grid.x + grid.width) - left;
  if (width < 0 || (isPin && from < grid.x)) return;
  const gap = width > 8 ? 1 : 0, inset = isPin ? 8 : 5, space = width - inset - 4;
  const shape = isPin
    ? {type: 'polygon', shape: {points: [[left - 5, y], [left, y - 7], [left + 5, y], [left, y + 7]]}}
    : {type: 'rect', shape: {x: left + gap, y: y - 9, width: Math.max(width - 2 * gap, 1), height: 18, r: 3 * gap}};
  const isPale = !isPin && lane > 0 && width > 12;
  const style = {fill: colour, fillOpacity: isPale ? 0.2 : isPin || !gap ? 1 : 0.7, stroke: isPale ? colour : 'none'};
  if (space <= 28 || !api.value(5)) return {...shape, style, emphasisDisabled: true};
  const label = {x: left + inset, y, text: api.value(5), fill: 'var(--ts-text)', fontSize: 11};
  return {type: 'group', emphasisDisabled: true, children: [
    {...shape, style},
    {type: 'text', style: {...label, verticalAlign: 'middle', width: space, overflow: 'truncate'}},
  ]};
}"""
_HINT: Final = "mark => Object.assign(document.createElement('div'), {textContent: mark.value[6]})"
# The first call of `toLocaleString` would be slow.
_SEQ_LABEL: Final = r"seq => Number.isInteger(seq) ? String(seq).replace(/\B(?=(\d{3})+$)/g, ',') : ''"
_SEND_ZOOM: Final = "event => { const zoom = event.batch?.[0] ?? event; emit(zoom.start, zoom.end) }"
_SEND_CLICK: Final = "mark => emit(mark.value?.[3])"
_GREY: Final = "rgba(128, 138, 153, 0.25)"
_MARGINS: Final = {"left": 82, "right": 26}

_LANES: Final = ("Mutations", "Checkpoints", "Turns", "Steps", "Leases", "Branches")
_Colour = Literal["link", "good", "warn", "bad", "muted"]

_LABEL_CHARS: Final = 60
_STEP_LOOKS: Final[dict[StepStatus, tuple[str, _Colour]]] = {
    StepStatus.BEGUN: ("no result", "warn"),
    StepStatus.COMPLETED: ("completed", "good"),
    StepStatus.FAILED: ("failed", "bad"),
}


class Chart:
    """Draws the picture, and its buttons into `place`."""

    def __init__(self, visit: Visit, place: ui.element) -> None:
        self._visit = visit
        self._zoom = Zoom.parse(visit.view.query.get("zoom", ""))
        self._axis = Zoom(0, 0)
        self._is_zoom_drawn = False
        self._selected = visit.selection.seq
        self._read: tuple[object, Timeline] | None = None
        with place:
            icon_button("zoom_in", "Zoom in on the selected point", lambda: self._scale(1 / 4))
            icon_button("zoom_out", "Zoom out", lambda: self._scale(4))
            icon_button("fit_screen", "Show the whole log", lambda: self._set_zoom(None))
        visit.follow(lambda: (visit.head, visit.selection, self._zoom), self._draw, every_s=limits.TIMELINE_AGE_S)
        self._box = ui.element().classes("ts-timeline")
        self._chart: ui.echart | None = None
        self._caption = muted("").classes("ts-small")

    def _range(self, head: Head) -> Zoom:
        whole = Zoom(min(head.oldest + 1, head.seq), head.seq)
        return whole if self._zoom is None else self._zoom.inside(whole)

    def _set_zoom(self, zoom: Zoom | None, *, is_drawn: bool = False) -> None:
        self._zoom, self._is_zoom_drawn = zoom, is_drawn
        self._visit.view.set_query(zoom=None if zoom is None else str(zoom))
        self._visit.changed()

    def _scale(self, factor: float) -> None:
        if (head := self._visit.head) is not None:
            zoom = self._range(head).scaled(factor, self._visit.seq).inside(self._axis)
            self._set_zoom(None if zoom == self._axis else zoom)

    def _on_zoom(self, event: events.GenericEventArguments) -> None:
        zoom = self._axis.part(*event.args)
        self._set_zoom(None if zoom == self._axis else zoom, is_drawn=True)

    def _on_click(self, event: events.GenericEventArguments) -> None:
        if isinstance(event.args, int):
            self._visit.select(event.args)

    def _follow_selection(self, head: Head) -> None:
        """Move the range to a point that was just selected, and with the end of a live log that it shows."""
        seq, zoom = self._visit.selection.seq, self._zoom
        was_at_end = zoom is not None and seq is None and 0 < self._axis.last <= zoom.last
        if (
            zoom is not None
            and (seq != self._selected or was_at_end)
            and not zoom.first <= self._visit.seq <= zoom.last
        ):
            self._set_zoom(zoom.scaled(1, self._visit.seq).inside(Zoom(head.oldest + 1, head.seq)))
        self._selected = seq

    async def _draw(self, head: Head) -> None:
        self._follow_selection(head)
        shown = self._range(head)
        key = head, shown, time.monotonic() // limits.TIMELINE_AGE_S
        if self._read is None or self._read[0] != key:
            timeline = await self._visit.agent.timeline(
                first_seq=shown.first, last_seq=shown.last, samples=limits.TIMELINE_MARKS, limit=limits.TIMELINE_MARKS
            )
            self._read = key, timeline
        axis = Zoom(min(head.oldest + 1, head.seq), head.seq)
        options = _options(marks_of(self._read[1], head), axis, self._lines())
        if not self._is_zoom_drawn or axis != self._axis:  # else the person may be moving it just now
            shown = self._range(head)
            for control in options["dataZoom"]:
                control |= {"startValue": shown.first - 0.5, "endValue": shown.last + 0.5}
        # Later options have the range again: the browser gets only the last of two quick updates.
        self._axis, self._is_zoom_drawn = axis, False
        self._box.style(f"--lanes: {max(len(options['yAxis']['data']), 1)}")
        self._show(options)
        self._caption.text = caption(self._read[1])

    def _lines(self) -> list[tuple[int, str]]:
        selection = self._visit.selection
        base = [] if selection.base is None or selection.base_branch else [(selection.base, "dashed")]
        return [(self._visit.seq, "solid"), *base]

    def _show(self, options: dict[str, Any]) -> None:
        if self._chart is not None:
            self._chart.props["options"] = options
            self._chart.update()
            return
        with self._box:
            self._chart = ui.echart(options, renderer="svg").classes("fit")
        self._chart.props('role=img aria-label="Timeline of the log. The lists below have the same content."')
        self._chart.on("chart:datazoom", self._on_zoom, js_handler=_SEND_ZOOM, throttle=0.3, leading_events=False)
        self._chart.on("chart:click", self._on_click, js_handler=_SEND_CLICK)


def caption(timeline: Timeline) -> str:
    """Return the range of the picture, and the lanes that are not complete."""
    if not timeline.samples:
        return "No mutations."
    first, last = timeline.samples[0], timeline.samples[-1]
    words = f"Seq {first.seq:,} to {last.seq:,}, from {formats.clock(first.time)} to {formats.clock(last.time)}."
    partial = [lane.lower() for lane in _LANES if lane.lower().replace("branches", "forks") in timeline.partial]
    if len(timeline.samples) <= last.seq - first.seq:
        partial.insert(0, "mutations")
    return f"{words} Zoom in to see all {', '.join(partial)}." if partial else words


def _options(marks: list[_Mark], axis: Zoom, lines: list[tuple[int, str]]) -> dict[str, Any]:
    lanes = [lane for lane in _LANES if any(mark.lane == lane for mark in marks)]
    labels = {"color": "var(--ts-muted)", "fontSize": 11}
    zoom = {"xAxisIndex": 0, "filterMode": "none", "minValueSpan": Zoom.NARROWEST}
    slider = {"type": "slider", "height": 18, "bottom": 8, "showDetail": False, "showDataShadow": False}
    slider |= {"brushSelect": False, "borderColor": _GREY, "fillerColor": _GREY, "backgroundColor": "transparent"}
    return {
        "animation": False,
        "grid": {"top": 4, "bottom": 54, "outerBoundsMode": "none", **_MARGINS},
        "tooltip": {":formatter": _HINT, "confine": True, "className": "ts-hint"},
        "xAxis": {
            "min": axis.first - 0.5,
            "max": axis.last + 0.5,
            "minInterval": 1,
            "axisLabel": {":formatter": _SEQ_LABEL, "hideOverlap": True, "showMinLabel": False, "showMaxLabel": False}
            | labels,
            "splitLine": {"lineStyle": {"color": _GREY}},
            "axisLine": {"show": False},
            "axisTick": {"show": False},
        },
        "yAxis": {"data": lanes, "inverse": True, "axisLabel": labels, "axisLine": {"show": False}},
        "dataZoom": [zoom | slider | _MARGINS, zoom | {"type": "inside", "preventDefaultMouseMove": False}],
        "series": [_series(marks, lines)],
    }


def _series(marks: list[_Mark], lines: list[tuple[int, str]]) -> dict[str, Any]:
    kinds = ("ordinal", "float", "float", "float", "ordinal", "ordinal", "ordinal", "int")
    return {
        "type": "custom",
        ":renderItem": _DRAW_MARK,
        "dimensions": [{"name": name, "type": kind} for name, kind in zip(_Mark._fields, kinds, strict=True)],
        "encode": {"x": [1, 2], "y": 0},
        "progressive": 0,
        "data": [[*mark[:-1], int(mark.is_pin)] for mark in marks],
        "markLine": {
            "silent": True,
            "symbol": "none",
            "label": {"show": False},
            "data": [
                {"xAxis": seq, "lineStyle": {"type": kind, "color": "var(--ts-text)", "width": 1.5}}
                for seq, kind in lines
            ],
        },
    }


# The shapes of the timeline. A mutation takes the space from its seq minus a half to its seq plus a half.


class _Mark(NamedTuple):
    """A bar from `start` to `end`; or a pin at `start`, whose label may reach to `end`. A click selects `seq`."""

    lane: str
    start: float
    end: float
    seq: int
    colour: _Colour
    label: str
    hint: str
    is_pin: bool = False


def marks_of(timeline: Timeline, head: Head) -> list[_Mark]:
    """Return all shapes of a range."""
    checkpoints = [(each.seq, each.name, f"Checkpoint {each.name}") for each in timeline.checkpoints]
    forks = [(each.seq, each.branch, f"Branch {each.branch} begins") for each in timeline.forks]
    if (own := head.branch).parent and timeline.first_seq - 1 <= own.fork_seq <= timeline.last_seq:
        forks.append((own.fork_seq, f"from {own.parent}", f"This branch leaves {own.parent}"))
    return [
        *_mutations(timeline),
        *_pins("Checkpoints", checkpoints, timeline),
        *_turns(timeline),
        *_steps(timeline),
        *_leases(timeline),
        *_pins("Branches", sorted(forks), timeline),
        *_left_out(timeline),
    ]


def _mutations(timeline: Timeline) -> Iterator[_Mark]:
    """A sample stands for the mutations since the one before it."""
    before = timeline.first_seq - 1
    for each in timeline.samples:
        seqs = f"{each.seq:,}" if each.seq == before + 1 else f"{before + 1:,} to {each.seq:,}, the last"
        hint = f"Seq {seqs} at {clock(each.time)}" + (f" by {line(each.actor, _LABEL_CHARS)}" if each.actor else "")
        yield _Mark("Mutations", before + 0.5, each.seq + 0.5, each.seq, "link", "", hint)
        before = each.seq


def _pins(lane: str, pins: list[tuple[int, str, str]], timeline: Timeline) -> Iterator[_Mark]:
    groups = [(seq, list(group)) for seq, group in itertools.groupby(pins, key=lambda pin: pin[0])]
    for index, (seq, group) in enumerate(groups):
        _, label, hint = group[-1]
        more = f" and {len(group) - 1} more" if len(group) > 1 else ""
        end = groups[index + 1][0] if index + 1 < len(groups) else timeline.last_seq + 0.5
        label = line(label, _LABEL_CHARS) + more
        yield _Mark(lane, max(seq, 0.5), end, seq, "link", label, f"{line(hint)}{more} at seq {seq:,}", is_pin=True)


def _turns(timeline: Timeline) -> Iterator[_Mark]:
    for turn, following in itertools.zip_longest(timeline.turns, timeline.turns[1:]):
        begun, last = turn.begun_seq, turn.ended_seq
        if last:
            yield _Mark("Turns", begun - 0.5, last + 0.5, last, "muted", "", f"Turn from seq {begun:,} to {last:,}")
            continue
        # Of a partial list, the next turn may be missing.
        last = begun if "turns" in timeline.partial else following.begun_seq - 1 if following else timeline.last_seq
        hint = f"Turn from seq {begun:,}, not ended"
        yield _Mark("Turns", begun - 0.5, last + 0.5, begun, "warn", "not ended", hint)


def _steps(timeline: Timeline) -> Iterator[_Mark]:
    waiting = [each for each in timeline.open_steps if timeline.first_seq <= each.begun_seq <= timeline.last_seq]
    for step in dict.fromkeys((*timeline.steps, *waiting)):
        (words, colour), label = _STEP_LOOKS[step.status], line(readable_name(step.name), _LABEL_CHARS)
        last = step.ended_seq or step.begun_seq
        yield _Mark("Steps", step.begun_seq - 0.5, last + 0.5, last, colour, label, f"Step {label}: {words}")


def _leases(timeline: Timeline) -> Iterator[_Mark]:
    for change, following in itertools.zip_longest(timeline.leases, timeline.leases[1:]):
        if change.change is LeaseChange.ACQUIRED:
            yield _lease(change, following, timeline)


def _lease(acquired: TimelineLease, following: TimelineLease | None, timeline: Timeline) -> _Mark:
    label = holder(acquired.holder, _LABEL_CHARS)
    hint = f"Lease {acquired.epoch} of {label}, acquired {clock(acquired.time)}"
    colour: _Colour = "good"
    if following is not None and following.change is not LeaseChange.ACQUIRED:
        hint += f", {following.change} {clock(following.time)}"
        colour = "bad" if following.change is LeaseChange.EXPIRED else "muted"
    last = timeline.last_seq if following is None else following.seq
    seq = min(acquired.seq + 1, last)
    # A lease without a mutation is a thin bar before the gap, which is in the picture also at the end of the log.
    return _Mark("Leases", min(acquired.seq + 0.5, last + 0.3), last + 0.5, seq, colour, label, hint)


def _left_out(timeline: Timeline) -> Iterator[_Mark]:
    """Nodes give the newest changes of the lease and the first forks. The rest of these lanes must not look empty."""
    first, last = timeline.first_seq, timeline.last_seq
    if "leases" in timeline.partial and (end := timeline.leases[0].seq if timeline.leases else last) >= first:
        hint = f"Leases up to seq {end:,} are not shown. Zoom in on a part to see them."
        label = "not shown: zoom in"
        if not timeline.leases:
            label, hint = "not known", "The lease did not change here recently. Older changes were not searched."
        yield _Mark("Leases", first - 0.5, end + 0.5, end, "warn", label, hint)
    if "forks" in timeline.partial and (start := timeline.forks[-1].seq) < last:
        hint = f"Branches after seq {start:,} are not shown. Zoom in on a part to see them."
        yield _Mark("Branches", start + 0.5, last + 0.5, start + 1, "warn", "not shown: zoom in", hint)
