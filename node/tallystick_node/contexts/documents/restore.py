"""Restores the earlier content of a document with one new edit.

- The changes are made in a copy, under a new writer id, and merged like any edit: limits apply, and concurrent edits
  merge with them.
- Marks in the reserved root name the last restores, by the writer ids that the clients sent: a repeated request
  changes nothing. The edit has a writer id of its own, since another node that gets the repeated request before the
  edit would write other content under the same id.
- Entries of the reserved root, which declare the kinds of roots, are never removed: other clients may use them. The
  entry `restored` changes, which makes replicas forget what they could undo.
- Counters, sets and registers have keys for each writer. Their values are restored, not these keys: an addition that is
  made meanwhile would bring back all that its writer had ever added.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, Final

from pycrdt import Map

from tallystick._generated import worker_pb2
from tallystick.contexts.views.kinds import (
    OWN_KEYS,
    RESTORED,
    Kind,
    counter_value,
    kinds_of,
    register_keys,
    register_values,
    set_texts,
)
from tallystick_node.contexts import limits
from tallystick_node.contexts.documents.content_edits import apply_diff, empty, fill, own_value
from tallystick_node.contexts.documents.crdt import Crdt, call_pycrdt
from tallystick_node.contexts.documents.database import DocumentDatabase
from tallystick_node.contexts.documents.document_cache import DocumentCache, LoadedDocument
from tallystick_node.contexts.documents.merge import UpdateMerger
from tallystick_node.contexts.documents.queries import DocumentReader, content_of
from tallystick_node.contexts.documents.to_json import RESERVED_ROOT, check_readable, roots_of
from tallystick_node.contexts.ids import ContextId
from tallystick_node.contexts.updates.validation import UpdateSender

KEPT_REQUESTS: Final = 32
"""Number of restores of a document whose repetition is recognized."""
_RESTORED_BEFORE: Final = "restored_before"
"""The mark that names those before the last one. Older nodes compare `RESTORED` as a whole, so it has only the last."""
_UNCHANGED: Final = "restored_unchanged"
"""The mark that names the last restores that found the content as they wanted it."""


class Restorer:
    """Restores documents of a cache."""

    def __init__(
        self,
        database: DocumentDatabase,
        cache: DocumentCache,
        merger: UpdateMerger,
        reader: DocumentReader,
        random_bytes: Callable[[int], bytes],
    ) -> None:
        self._database = database
        self._cache = cache
        self._merger = merger
        self._reader = reader
        self._random_bytes = random_bytes

    def restore(self, restore: worker_pb2.Restore) -> worker_pb2.Done:
        """Restore the content of a document; return whether it changed, and the edit.

        Raises:
            NotFound, Compacted: as `DocumentReader.at`.
            Invalid: INVALID_VALUE, a list cannot be read; TOO_LARGE, the changes exceed the size of one edit.
            QuotaExceeded, Unavailable: as `UpdateMerger.merge`.
        """
        loaded = self._cache.open(ContextId.of(restore.id))
        edit = restore.edit
        marks = roots_of(loaded.crdt).get(RESERVED_ROOT)
        changed = str(restore.writer) in _requests(marks)
        if changed or str(restore.writer) in _requests(marks, (_UNCHANGED,)):
            merged = worker_pb2.Merged(number=loaded.row.number, state_vector=loaded.crdt.state_vector())
            return worker_pb2.Done(changed=changed, merged=merged)
        if restore.only_looks_up:
            return worker_pb2.Done()
        edit.writer = self._draw_writer(loaded)
        if restore.WhichOneof("to") == "content":
            wanted = content_of(restore.content)
        else:
            wanted = self._reader.at(loaded, restore.at)
        made, changed = self._difference(loaded, wanted, restore)
        merged = self._merger.merge(
            loaded, made, UpdateSender.CLIENT, edit, restore.now_unix_ms, schema=restore.schema, may_clash=True
        )
        if merged.is_novel:
            merged.update = made
        return worker_pb2.Done(changed=changed and merged.is_novel, merged=merged)

    def _draw_writer(self, loaded: LoadedDocument) -> int:
        while True:
            number = int.from_bytes(self._random_bytes(8))
            writer = limits.FIRST_DRAWN_WRITER + number % (limits.DRAWN_WRITERS_END - limits.FIRST_DRAWN_WRITER)
            if writer not in loaded.vector:
                return writer

    def _difference(self, loaded: LoadedDocument, wanted: Crdt, restore: worker_pb2.Restore) -> tuple[bytes, bool]:
        check_readable(wanted)
        copy = Crdt(restore.edit.writer)
        try:
            copy.apply_all((loaded.crdt.encode(),))
            check_readable(copy)
            before = copy.state_vector()
            changed = call_pycrdt(_restore_roots, copy, wanted, restore)
            return copy.encode(before), changed
        finally:
            copy.close()
            wanted.close()


def _restore_roots(copy: Crdt, wanted: Crdt, restore: worker_pb2.Restore) -> bool:
    request = str(restore.writer)
    changes: list[bytes] = []
    subscription = copy.doc.observe(lambda event: changes.append(event.update))
    try:
        _restore_contents(copy, wanted)
    finally:
        copy.doc.unobserve(subscription)
    if changes:
        marks: Map[object] = copy.doc.get(RESERVED_ROOT, type=Map)
        if earlier := _requests(marks)[: KEPT_REQUESTS - 1]:
            marks[_RESTORED_BEFORE] = " ".join(earlier)
        marks[RESTORED] = request
    else:  # Its answer may be lost, and the repetition must not undo later edits.
        marks = copy.doc.get(RESERVED_ROOT, type=Map)
        marks[_UNCHANGED] = " ".join([request, *_requests(marks, (_UNCHANGED,))][:KEPT_REQUESTS])
    return bool(changes)


def _requests(marks: object, keys: tuple[str, ...] = (RESTORED, _RESTORED_BEFORE)) -> list[str]:
    """Return the writer ids of the last restores, newest first. Any client can write the marks, so they are cut."""
    items = _items(marks)
    texts = (text for key in keys if isinstance(text := items.get(key), str))
    return re.findall(r"[0-9]{1,20}", " ".join(text[: 21 * KEPT_REQUESTS] for text in texts))


def _restore_contents(copy: Crdt, wanted: Crdt) -> None:
    here, there = roots_of(copy), roots_of(wanted)
    kinds = _kinds(there.get(RESERVED_ROOT)) | _kinds(here.get(RESERVED_ROOT))
    for name in sorted(here.keys() | there.keys()):
        if name == RESERVED_ROOT:
            continue
        root, goal = here.get(name), there.get(name)
        if kinds.get(name) in OWN_KEYS and isinstance(root, Map) and (goal is None or isinstance(goal, Map)):
            _restore_values(root, kinds[name], _items(goal), copy.doc.client_id)
            continue
        if root is not None and (goal is None or type(goal) is not type(root)):
            empty(root)
            root = None
        if goal is None:
            continue
        if root is None:
            fill(copy.doc.get(name, type=type(goal)), goal)
        else:
            apply_diff(root, goal)
    if RESERVED_ROOT in there:
        _add_missing(copy, there[RESERVED_ROOT])


def _restore_values(root: Map[Any], kind: Kind, wanted: dict[str, object], writer: int) -> None:
    """Restore the value of a counter, a set or a register, under keys of this writer."""
    now = _items(root)
    if kind is Kind.COUNTER:
        missing = counter_value((counter_value(wanted.values()), -counter_value(now.values())))
        if missing:
            root[str(writer)] = missing
    elif kind is Kind.SET:
        texts = set_texts(wanted)
        for key in sorted(now):
            if key.rpartition("#")[0] not in texts:
                del root[key]
        for text in sorted(texts - set_texts(now)):
            root[f"{text}#{writer}"] = True
    elif register_values(wanted) != register_values(now):
        for key in sorted(now):
            del root[key]
        for place, key in enumerate(register_keys(wanted), start=1):
            root[str(writer) if place == 1 else f"{writer}/{place}"] = wanted[key]


def _items(root: object) -> dict[str, object]:
    return {key: own_value(root[key]) for key in root.keys()} if isinstance(root, Map) else {}  # noqa: SIM118


def _kinds(marks: object) -> dict[str, Kind]:
    return kinds_of(_items(marks))


def _add_missing(copy: Crdt, wanted: object) -> None:
    """Add declarations of roots that the document no longer has."""
    marks: Map[object] = copy.doc.get(RESERVED_ROOT, type=Map)
    if isinstance(wanted, Map):
        for key in sorted(wanted.keys()):
            if key.startswith("roots/") and key not in marks:
                marks[key] = wanted[key]
