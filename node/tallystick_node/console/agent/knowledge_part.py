"""The tab "Knew": the logs and contexts that had been read at the selected point, and how far."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Final

from tallystick import ChangeKind, ObservedContext, ObservedLog
from tallystick_node.console import formats, limits, paths
from tallystick_node.console.agent.context_reads import ReadUpTo, read_up_to
from tallystick_node.console.agent.knowledge import Knowledge, Read, Since, key_of, read_changes, read_knowledge
from tallystick_node.console.agent.log_reads import Head
from tallystick_node.console.agent.rows import Pages, Row, Rows
from tallystick_node.console.agent.visit import Point, Visit
from tallystick_node.console.widgets.text import Tone, muted

_CHANGE_WORDS: Final[dict[ChangeKind | None, tuple[str, Tone]]] = {
    None: ("unchanged", "good"),
    ChangeKind.MORE: ("changed since", "warn"),
    ChangeKind.GONE: ("deleted since", "bad"),
    ChangeKind.ANOTHER: ("deleted and created again", "bad"),
}


class KnowledgePart:
    """Draws the tab."""

    def __init__(self, visit: Visit, is_shown: Callable[[], bool]) -> None:
        self._visit, self._pages = visit, Pages()
        self._known: tuple[object, Knowledge] | None = None
        self._contexts: dict[ObservedContext, ReadUpTo] = {}
        muted("Other logs and contexts that the writers of this log had read by then.")
        visit.follow(lambda: visit.point if is_shown() else None, self._draw, every_s=limits.RECHECK_S)
        self._rows = Rows(visit.select, self._turn)

    def _turn(self, direction: int) -> None:
        self._pages.turn(direction)
        self._visit.changed()

    async def _draw(self, _: Head) -> None:
        visit, point = self._visit, self._visit.point
        if point is None:
            return
        if self._known is None or self._known[0] != point.key:
            self._known = point.key, await read_knowledge(visit.agent, point.seq, point.oldest)
        known = self._known[1]
        reads = list(known.reads.values())
        page = reads[self._pages.window(len(reads))]
        sources = [read.source for read in page]
        changes = await read_changes(visit.view.client, sources)
        self._contexts = {
            source: await read_up_to(visit.view.client, source, self._contexts.get(source))
            for source in sources
            if isinstance(source, ObservedContext) and changes[key_of(source)].is_there
        }
        rows = [self._row(read, changes[key_of(read.source)]) for read in page]
        self._pages.show(self._rows, rows, len(reads), empty="No reads are recorded.", remark=_bound(known, point))

    def _row(self, read: Read, since: Since) -> Row:
        source, namespace = read.source, self._visit.view.namespace
        note = f"Recorded at seq {read.seq:,}" + (f" by {formats.line(read.actor)}" if read.actor else "")
        row = Row("", note, tag=since.refusal)
        if not since.refusal:
            row = replace(row, tag=_CHANGE_WORDS[since.kind][0], tone=_CHANGE_WORDS[since.kind][1])
        if isinstance(source, ObservedLog):
            return _log_row(row, namespace, source, since)
        row = replace(row, title=f"Context {source.name}")
        return _context_row(row, namespace, source, self._contexts[source], since) if since.is_there else row


def _log_row(row: Row, namespace: str, source: ObservedLog, since: Since) -> Row:
    branch = "" if source.branch == "main" else f" (branch {source.branch})"
    return replace(
        row,
        title=f"{source.agent}{branch} up to seq {source.seq:,}",
        tag=row.tag + (f", now at {since.seq:,}" if since.kind is ChangeKind.MORE else ""),
        path=paths.agent_path(namespace, source.agent, source.branch, seq=source.seq) if since.is_there else "",
    )


def _context_row(row: Row, namespace: str, source: ObservedContext, read: ReadUpTo, since: Since) -> Row:
    head, number, seen = read.head, read.number, source.cursor
    row = replace(row, path=paths.context_path(namespace, source.name))
    if seen.epoch < head.numbering.epoch:
        return replace(row, title=f"{row.title} in generation {seen.epoch}", tag="compacted since", tone="warn")
    if number is None:
        return replace(row, title=f"{row.title} up to update #{seen.number:,} of node {seen.node_id}")
    row = replace(
        row,
        note=f"{row.note} · numbers of node {head.numbering.node_id}",
        tag=row.tag + (f", now at #{head.last:,}" if since.kind is ChangeKind.MORE else ""),
    )
    if number < head.first:
        return replace(row, title=f"{row.title} before update #{head.first:,}")
    path = paths.context_path(namespace, source.name, at=number, log=head.numbering.id)
    return replace(row, title=f"{row.title} up to update #{number:,}", path=path)


def _bound(known: Knowledge, point: Point) -> str:
    if known.searched_from <= 1:
        return ""
    searched = (
        f"Searched back to seq {known.searched_from:,}" if known.searched_from <= point.seq else "No mutation kept"
    )
    checkpoint = f", and checkpoint {known.checkpoint}" if known.checkpoint else ""
    return f"{searched}{checkpoint}: older reads may be missing."
