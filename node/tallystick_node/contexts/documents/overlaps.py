"""Finds overlapping edits while updates are merged, and lists them with their authors.

- A stored overlap holds only ids. Paths, values and authors are looked up when overlaps are listed.
- Each node finds overlaps in its own merge order, so the same edits can have other numbers on other nodes.
- The number of compared structs, remembered documents and stored overlaps is limited; some overlaps are not found.
- Overlaps in the reserved root are not those of programs, and are not stored. Those that older versions stored
  stay, until the document is trimmed.
- A page never splits the overlaps of one edit, since the next page is requested by number.
"""

from __future__ import annotations

import bisect
import json
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence

from tallystick._generated import worker_pb2
from tallystick._model.json import pointer
from tallystick.v1 import context_pb2
from tallystick_node.contexts.documents import limits as own
from tallystick_node.contexts.documents.database import DocumentDatabase, DocumentRow, OverlapRow
from tallystick_node.contexts.documents.document_cache import DocumentCache, LoadedDocument
from tallystick_node.contexts.ids import ContextId
from tallystick_node.contexts.updates.decode import Update, decode
from tallystick_node.contexts.updates.layout import Layout
from tallystick_node.contexts.updates.lib0 import Id
from tallystick_node.contexts.updates.overlaps import FOUND, Overlap, RecentEdits
from tallystick_node.contexts.updates.positions import ElementPositions
from tallystick_node.contexts.updates.read_values import value_at
from tallystick_node.contexts.updates.removals import RecentMoves, RecentReplacements, RecentTasks
from tallystick_node.contexts.updates.state_vectors import StateVector

type _FindPlaces = Callable[[], ElementPositions | None]


class EditAuthors:
    """Authors of element ids, found in the newest `EDITS_LOOKED_AT` edits of the update log."""

    def __init__(self, database: DocumentDatabase, row: DocumentRow, ids: Iterable[Id]) -> None:
        """Search the update log, newest edits first. Raises RowDamaged."""
        lowest: dict[int, int] = {}
        for writer, clock in ids:
            lowest[writer] = min(clock, lowest.get(writer, clock))
        found: dict[int, list[context_pb2.Edit]] = {}
        entries = database.entries(row.life, row.base_number, row.number, limit=own.EDITS_LOOKED_AT, newest_first=True)
        left = set(lowest)
        while left and (entry := next(entries, None)) is not None:
            edit = entry.to_edit()
            if edit.writer in lowest and edit.clock < edit.end_clock:
                found.setdefault(edit.writer, []).append(edit)
                if edit.clock <= lowest[edit.writer]:
                    left.discard(edit.writer)
        self._edits = {writer: sorted(some, key=lambda edit: edit.clock) for writer, some in found.items()}

    def of(self, at: Id) -> context_pb2.Edit:
        """Return the edit that wrote an id; if it was not found, an edit that names only the writer."""
        edits = self._edits.get(at.writer, [])
        place = bisect.bisect_right(edits, at.clock, key=lambda edit: edit.clock) - 1
        if place >= 0 and at.clock < edits[place].end_clock:
            return edits[place]
        after = edits[place + 1].clock if place + 1 < len(edits) else at.clock + 1
        return context_pb2.Edit(writer=at.writer, clock=at.clock, end_clock=after)


class LayoutCache:
    """Keeps the last computed layout, since pages of one document are requested one after another."""

    def __init__(self) -> None:
        self._last: tuple[tuple[int, int], Layout] | None = None

    def of(self, loaded: LoadedDocument) -> Layout | None:
        """Return the layout of a document; None if it is larger than `LAYOUT_BYTES`. Raises CrdtError."""
        if loaded.state_bytes > own.LAYOUT_BYTES:
            return None
        key = (loaded.row.life, loaded.row.number)
        if self._last is None or self._last[0] != key or not loaded.row.life:
            document = loaded.crdt.encode()
            if len(document) > own.LAYOUT_BYTES:
                return None
            self._last = (key, Layout(document))
        return self._last[1]

    def clear(self) -> None:
        """Discard the layout: its batch was rolled back, and the number of the document will be used again."""
        self._last = None


class _Remembered:
    """Recent structs of a document, and how many overlaps were found since old rows were deleted."""

    __slots__ = ("found", "moves", "recent", "replacements", "tasks")

    def __init__(self) -> None:
        self.recent = RecentEdits()
        self.tasks = RecentTasks()
        self.replacements = RecentReplacements()
        self.moves = RecentMoves()
        self.found = own.OVERLAPS_TRIMMED

    def merge(
        self,
        update: Update,
        known: StateVector,
        number: int,
        author: int | None,
        places: ElementPositions | None,
        find_places: _FindPlaces | None,
    ) -> list[Overlap]:
        """Return the overlaps of an update, and remember it."""
        found = [
            *self.recent.merge(update, known, number=number, author=author),
            *self.tasks.merge(update, known, number=number, places=places),
            *self.replacements.merge(update, known, number=number),
        ]
        if author is not None and find_places is not None:
            found += list(self.moves.merge(update, found, number=number, author=author, places=find_places))
        paired = {each.first for each in found if each.second is not None}
        found = [each for each in found if each.second is not None or each.first not in paired]  # say it once
        return [each for each in dict.fromkeys(found) if not self.tasks.is_reserved((each.second or each.first).struct)]


class OverlapFinder:
    """Finds overlaps of merged edits and stores them."""

    def __init__(self, database: DocumentDatabase) -> None:
        self._database = database
        self._documents: OrderedDict[int, _Remembered] = OrderedDict()

    def compare_update(
        self,
        row: DocumentRow,
        update: Update,
        known: StateVector,
        author: int | None,
        places: ElementPositions | None = None,
        find_places: _FindPlaces | None = None,
    ) -> None:
        """Compare a merged update with recent edits.

        Args:
            row: the document, after the merge.
            update: decoded with its structs.
            known: the state vector before the merge.
            author: writer of the update; None if there are several.
            places: positions in the document after the merge, if they are known.
            find_places: returns them even if that takes time. None if the update may repeat old deletions.
        """
        remembered = self._documents.pop(row.life, None) or _Remembered()
        self._documents[row.life] = remembered
        if len(self._documents) > own.OVERLAPS_DOCUMENTS:
            self._documents.popitem(last=False)
        for turn, overlap in enumerate(
            remembered.merge(update, known, row.number, author, places, find_places)[:FOUND]
        ):
            first, second = overlap.first, overlap.second
            ids = (0, 0) if second is None else (second.struct.writer, second.struct.clock)
            self._database.add_overlap(
                row.life,
                turn,
                OverlapRow(row.number, overlap.kind.value, first.number, first.struct.writer, first.struct.clock, *ids),
            )
            remembered.found += 1
        if remembered.found > own.OVERLAPS_TRIMMED:
            self._database.remove_old_overlaps(row.life, own.OVERLAPS)
            remembered.found = 0

    def clear(self) -> None:
        """Discard remembered edits after a rollback: their numbers will be used again."""
        self._documents.clear()


class Overlaps:
    """Lists the stored overlaps of a document."""

    def __init__(self, database: DocumentDatabase, cache: DocumentCache, layouts: LayoutCache) -> None:
        self._database = database
        self._cache = cache
        self._layouts = layouts

    def list_overlaps(self, asked: worker_pb2.Overlaps) -> context_pb2.ListOverlapsResponse:
        """Return a page of overlaps, oldest first. Raises RowDamaged, CrdtError, and as `DocumentCache.open`."""
        loaded = self._cache.open(ContextId.of(asked.id))
        limit = min(asked.limit or own.HISTORY_PAGE, own.OVERLAPS_PAGE_AT_MOST)
        page, more = _page(self._database.overlaps(loaded.row.life, asked.after_number), limit)
        response = context_pb2.ListOverlapsResponse(more=more)
        if page:
            response.overlaps.extend(self._describe_overlaps(loaded, page))
        return response

    def _describe_overlaps(self, loaded: LoadedDocument, page: Sequence[OverlapRow]) -> Iterator[context_pb2.Overlap]:
        layout = self._layouts.of(loaded)
        ids = [Id(row.first_writer, row.first_clock) for row in page if row.first_writer]
        ids += [Id(row.second_writer, row.second_clock) for row in page if row.second_writer]
        authors = EditAuthors(self._database, loaded.row, ids)
        for row in page:
            first, second = Id(row.first_writer, row.first_clock), Id(row.second_writer, row.second_clock)
            path = layout.path(second if row.second_writer else first) if layout is not None else None
            yield context_pb2.Overlap(
                number=row.number,
                path=pointer(*path) if path is not None else "",
                first=authors.of(first) if row.first_writer else self._edit(loaded.row, row.first_number),
                second=authors.of(second) if row.second_writer else self._edit(loaded.row, row.number),
                first_value=self._value(loaded.row, row.first_number, first),
                second_value=self._value(loaded.row, row.number, second) if row.second_writer else b"",
                kind=row.kind,
            )

    def _edit(self, row: DocumentRow, number: int) -> context_pb2.Edit:
        entry = next(self._database.entries(row.life, number - 1, number), None)
        return context_pb2.Edit(number=number) if entry is None else entry.to_edit()

    def _value(self, row: DocumentRow, number: int, at: Id) -> bytes:
        """Return the value at an id as JSON text; empty if unknown."""
        entry = next(self._database.entries(row.life, number - 1, number), None)
        if entry is None or entry.data is None or len(entry.data) > own.OVERLAP_UPDATE_BYTES:
            return b""
        for struct in decode(entry.data, with_structs=True).structs:
            if struct.writer == at.writer and struct.clock <= at.clock < struct.clock + struct.length:
                value = value_at(entry.data, struct, at.clock)
                text = b"" if value is None else json.dumps(value[0], ensure_ascii=False).encode()
                return text if len(text) <= own.OVERLAP_VALUE_BYTES else b""
        return b""


def _page(database: Iterator[OverlapRow], limit: int) -> tuple[list[OverlapRow], bool]:
    """Return a page of rows and whether there are more; rows of one number stay together."""
    page: list[OverlapRow] = []
    for row in database:
        if len(page) >= limit and row.number != page[-1].number:
            return page, True
        page.append(row)
    return page, False
