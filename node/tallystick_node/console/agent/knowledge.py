"""The tab "Knew": the logs and contexts that had been read at the selected point, and how far."""

from __future__ import annotations

from collections.abc import Callable
from copy import replace
from typing import Final

from msgspec import Struct, field

from tallystick import Agent, ChangeKind, Client, Cursor, Denied, Invalid, Observed, ObservedContext, ObservedLog
from tallystick.contexts import StoredContext
from tallystick.contexts.lib0 import covers, read_state_vector
from tallystick_node.console import formats, limits, paths
from tallystick_node.console.agent import log_reads
from tallystick_node.console.agent.log_reads import read_backward
from tallystick_node.console.agent.rows import Pages, Row, Rows
from tallystick_node.console.agent.visit import Point, Visit
from tallystick_node.console.clients import first_items
from tallystick_node.console.context.reading import Head, numbered, read_head
from tallystick_node.console.widgets import Tone, muted

_CHANGE_WORDS: Final[dict[ChangeKind | None, tuple[str, Tone]]] = {
    None: ("unchanged", "good"),
    ChangeKind.MORE: ("changed since", "warn"),
    ChangeKind.GONE: ("deleted since", "bad"),
    ChangeKind.ANOTHER: ("deleted and created again", "bad"),
}

type _Source = ObservedLog | ObservedContext
type _Key = tuple[str, str]
"""An agent and a branch, or a context and ""."""


class KnowledgePart:
    """Draws the tab."""

    def __init__(self, visit: Visit, is_shown: Callable[[], bool]) -> None:
        self._visit, self._pages = visit, Pages()
        self._known: tuple[object, _Knowledge] | None = None
        self._contexts: dict[ObservedContext, _ReadUpTo] = {}
        muted("Other logs and contexts that the writers of this log had read by then.")
        visit.follow(lambda: visit.point if is_shown() else None, self._draw, every_s=limits.RECHECK_S)
        self._rows = Rows(visit.select, self._turn)

    def _turn(self, direction: int) -> None:
        self._pages.turn(direction)
        self._visit.changed()

    async def _draw(self, _: log_reads.Head) -> None:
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
            if isinstance(source, ObservedContext) and changes[_key_of(source)].is_there
        }
        rows = [self._row(read, changes[_key_of(read.source)]) for read in page]
        self._pages.show(self._rows, rows, len(reads), empty="No reads are recorded.", remark=_bound(known, point))

    def _row(self, read: _Read, since: SourceChange) -> Row:
        source, namespace = read.source, self._visit.view.namespace
        note = f"Recorded at seq {read.seq:,}" + (f" by {formats.line(read.actor)}" if read.actor else "")
        row = Row("", note, tag=since.refusal)
        if not since.refusal:
            row = replace(row, tag=_CHANGE_WORDS[since.kind][0], tone=_CHANGE_WORDS[since.kind][1])
        if isinstance(source, ObservedLog):
            return _log_row(row, namespace, source, since)
        row = replace(row, title=f"Context {source.name}")
        return _context_row(row, namespace, source, self._contexts[source], since) if since.is_there else row


def _log_row(row: Row, namespace: str, source: ObservedLog, since: SourceChange) -> Row:
    branch = "" if source.branch == "main" else f" (branch {source.branch})"
    return replace(
        row,
        title=f"{source.agent}{branch} up to seq {source.seq:,}",
        tag=row.tag + (f", now at {since.seq:,}" if since.kind is ChangeKind.MORE else ""),
        path=paths.agent_path(namespace, source.agent, source.branch, seq=source.seq) if since.is_there else "",
    )


def _context_row(row: Row, namespace: str, source: ObservedContext, read: _ReadUpTo, since: SourceChange) -> Row:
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


def _bound(known: _Knowledge, point: Point) -> str:
    if known.searched_from <= 1:
        return ""
    searched = (
        f"Searched back to seq {known.searched_from:,}" if known.searched_from <= point.seq else "No mutation kept"
    )
    checkpoint = f", and checkpoint {known.checkpoint}" if known.checkpoint else ""
    return f"{searched}{checkpoint}: older reads may be missing."


# The logs and contexts that had been read at a point of a log, and whether they have changed since.


class _Read(Struct, frozen=True):
    """A log or context that `actor` had read before the mutation or checkpoint at `seq`."""

    source: _Source
    actor: str
    seq: int


class _Knowledge(Struct):
    """The reads up to a point, newest first.

    Attributes:
        searched_from: the mutations from this seq on were searched; 1: all.
        checkpoint: the checkpoint whose reads stand for older mutations, or "".
    """

    searched_from: int
    reads: dict[_Key, _Read] = field(default_factory=dict)
    checkpoint: str = ""

    def add_older(self, observed: Observed | None, actor: str, seq: int) -> None:
        """Add reads that were recorded before all that were added."""
        sources: list[_Source] = [*observed.logs, *observed.contexts] if observed else []
        for source in sources:
            key = _key_of(source)
            if key[0].startswith("tallystick."):  # questions and pauses, which have no page
                continue
            newer = self.reads.get(key)
            if newer is None and len(self.reads) >= limits.AGENT_ITEMS:
                continue
            if newer is None or (newer.actor != actor and _is_further(source, newer.source)):
                self.reads[key] = _Read(source, actor, seq)


class SourceChange(Struct, frozen=True):
    """The change of a source since it was read: None if there is none. A log ends at `seq` now.

    Attributes:
        refusal: the reason why the nodes don't report it, or "".
    """

    kind: ChangeKind | None = None
    seq: int = 0
    refusal: str = ""

    @property
    def is_there(self) -> bool:
        """Whether the source still exists, and may be read."""
        return not self.refusal and self.kind in (None, ChangeKind.MORE)


def _key_of(source: _Source) -> _Key:
    """Return the name of a log or context."""
    return (source.agent, source.branch) if isinstance(source, ObservedLog) else (source.name, "")


def _is_further(one: _Source, other: _Source) -> bool:
    return isinstance(one, ObservedLog) and isinstance(other, ObservedLog) and one.seq > other.seq


async def read_knowledge(agent: Agent, seq: int, oldest: int) -> _Knowledge:
    """Return the reads that the log has recorded up to a seq. Each mutation has those since the one before."""
    known = _Knowledge(searched_from=seq + 1)
    async for mutation in read_backward(agent, seq, oldest):
        known.add_older(mutation.mutation.observed, mutation.actor, mutation.seq)
        known.searched_from = mutation.seq
    if known.searched_from > 1:
        # A checkpoint at the point itself was taken after its mutation, and may have later reads.
        checkpoint = (await agent.read(seq=max(seq - 1, oldest), paths=["/-"])).checkpoint
        if checkpoint is not None and checkpoint.observed:
            known.add_older(checkpoint.observed, checkpoint.actor, checkpoint.seq)
            known.checkpoint = checkpoint.name
    return known


async def read_changes(client: Client, sources: list[_Source]) -> dict[_Key, SourceChange]:
    """Return how each source has changed since it was read."""
    logs = tuple(each for each in sources if isinstance(each, ObservedLog))
    contexts = tuple(each for each in sources if isinstance(each, ObservedContext))
    try:
        changes = await client.changed(Observed(logs, contexts))
    except (Denied, Invalid) as error:  # writers may record anything as read
        if len(sources) == 1:
            refusal = "no right to read" if isinstance(error, Denied) else "invalid record"
            return {_key_of(sources[0]): SourceChange(refusal=refusal)}
        return {key: since for each in sources for key, since in (await read_changes(client, [each])).items()}
    found = {_key_of(each): SourceChange() for each in sources}
    found |= {(each.agent, each.branch): SourceChange(each.kind, each.seq) for each in changes.logs}
    return found | {(each.name, ""): SourceChange(each.kind) for each in changes.contexts}


# The update up to which a context had been read, in the numbers of the node that answers now.


class _ReadUpTo(Struct, frozen=True):
    """A reader had all updates of a context up to `number`, and perhaps some later ones.

    Attributes:
        head: the context now, whose numbering applies.
        number: None if it can't be found: the context was compacted, or has too many updates since.
        is_final: later updates don't change `number`. False while the node lacks something that the reader had.
    """

    head: Head
    number: int | None
    is_final: bool = True


async def read_up_to(client: Client, source: ObservedContext, known: _ReadUpTo | None = None) -> _ReadUpTo:
    """Return how far a context had been read. An earlier result for the same source saves the search."""
    stored, seen = client.stored_context(source.name), source.cursor
    head = await read_head(stored)
    now = head.measure.cursor
    if now is None or (seen.guid, seen.epoch) != (now.guid, now.epoch):
        return _ReadUpTo(head, None)
    if (seen.node_id, seen.log) == (now.node_id, now.log):
        return _ReadUpTo(head, seen.number)
    if known is not None and known.is_final and known.head.numbering == head.numbering:
        return _ReadUpTo(head, known.number)
    is_final = covers(read_state_vector(now.state_vector), read_state_vector(seen.state_vector))
    return _ReadUpTo(head, await _search_update(stored, head, seen, now), is_final)


async def _search_update(stored: StoredContext, head: Head, seen: Cursor, now: Cursor) -> int | None:
    """Go back through the updates until they hold all content that the reader lacked.

    Clocks don't count deletions, so an update that only deletes is never the result.
    """
    had = read_state_vector(seen.state_vector)
    lacked = sum(max(0, clock - had.get(writer, 0)) for writer, clock in read_state_vector(now.state_vector).items())
    if not lacked and seen.deletes_digest == now.deletes_digest:
        return head.last
    after = max(head.last - limits.SEARCHED_UPDATES, 0)
    async with numbered(stored, head.numbering):
        edits, _ = await first_items(stored.history(after_number=after), limits.SEARCHED_UPDATES)
    for edit in reversed(edits):
        if edit.number <= head.last and edit.end_clock > edit.clock:
            if lacked <= 0 and edit.end_clock <= had.get(edit.writer, 0):
                return edit.number
            lacked -= max(0, edit.end_clock - max(edit.clock, had.get(edit.writer, 0)))
    return head.first - 1 if lacked <= 0 and after < head.first else None
