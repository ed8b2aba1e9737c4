"""The timeline as a picture. Zooming reads the range again, with as much detail as fits."""

from __future__ import annotations

import time
from typing import Any, Final

from nicegui import events, ui

from tallystick import Timeline
from tallystick_node.console import formats, limits
from tallystick_node.console.agent.log_reads import Head
from tallystick_node.console.agent.marks import LANES, Mark, marks_of
from tallystick_node.console.agent.points import Zoom
from tallystick_node.console.agent.rows import icon_button
from tallystick_node.console.agent.visit import Visit
from tallystick_node.console.widgets.text import muted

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
    partial = [lane.lower() for lane in LANES if lane.lower().replace("branches", "forks") in timeline.partial]
    if len(timeline.samples) <= last.seq - first.seq:
        partial.insert(0, "mutations")
    return f"{words} Zoom in to see all {', '.join(partial)}." if partial else words


def _options(marks: list[Mark], axis: Zoom, lines: list[tuple[int, str]]) -> dict[str, Any]:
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
        "yAxis": {"data": list(LANES), "inverse": True, "axisLabel": labels, "axisLine": {"show": False}},
        "dataZoom": [zoom | slider | _MARGINS, zoom | {"type": "inside", "preventDefaultMouseMove": False}],
        "series": [_series(marks, lines)],
    }


def _series(marks: list[Mark], lines: list[tuple[int, str]]) -> dict[str, Any]:
    kinds = ("ordinal", "float", "float", "float", "ordinal", "ordinal", "ordinal", "int")
    return {
        "type": "custom",
        ":renderItem": _DRAW_MARK,
        "dimensions": [{"name": name, "type": kind} for name, kind in zip(Mark._fields, kinds, strict=True)],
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
