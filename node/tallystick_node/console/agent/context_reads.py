"""The update up to which a context had been read, in the numbers of the node that answers now."""

from __future__ import annotations

from dataclasses import dataclass

from tallystick import Client, Cursor, ObservedContext
from tallystick.contexts import StoredContext
from tallystick.contexts.lib0 import covers, read_state_vector
from tallystick_node.console import limits
from tallystick_node.console.context.reading import Head, numbered, read_head
from tallystick_node.console.overview.first_items import first_items


@dataclass(frozen=True, slots=True)
class ReadUpTo:
    """A reader had all updates of a context up to `number`, and perhaps some later ones.

    Attributes:
        head: the context now, whose numbering applies.
        number: None if it can't be found: the context was compacted, or has too many updates since.
        is_final: later updates don't change `number`. False while the node lacks something that the reader had.
    """

    head: Head
    number: int | None
    is_final: bool = True


async def read_up_to(client: Client, source: ObservedContext, known: ReadUpTo | None = None) -> ReadUpTo:
    """Return how far a context had been read. An earlier result for the same source saves the search."""
    stored, seen = client.stored_context(source.name), source.cursor
    head = await read_head(stored)
    now = head.measure.cursor
    if now is None or (seen.guid, seen.epoch) != (now.guid, now.epoch):
        return ReadUpTo(head, None)
    if (seen.node_id, seen.log) == (now.node_id, now.log):
        return ReadUpTo(head, seen.number)
    if known is not None and known.is_final and known.head.numbering == head.numbering:
        return ReadUpTo(head, known.number)
    is_final = covers(read_state_vector(now.state_vector), read_state_vector(seen.state_vector))
    return ReadUpTo(head, await _search(stored, head, seen, now), is_final)


async def _search(stored: StoredContext, head: Head, seen: Cursor, now: Cursor) -> int | None:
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
