"""Creates the views of a context, and reuses them by kind and name."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final, cast

import pycrdt

from tallystick._model.json import JSON
from tallystick.contexts.typed_document import peek_root
from tallystick.contexts.views.board import BoardView
from tallystick.contexts.views.claims import Claims
from tallystick.contexts.views.counter import CounterView
from tallystick.contexts.views.edit_record import was_read
from tallystick.contexts.views.kinds import RESERVED, to_plain
from tallystick.contexts.views.list import ListView
from tallystick.contexts.views.map import MapView
from tallystick.contexts.views.register import RegisterView
from tallystick.contexts.views.root import (
    TYPES,
    Document,
    ReplicaAccess,
    RootType,
    has_characters,
    infer_type,
    kinds_in,
    known_roots,
    read_items,
    read_list,
    typed_roots,
)
from tallystick.contexts.views.set import SetView
from tallystick.contexts.views.text import TextView
from tallystick.errors import Unavailable

KEPT_VIEWS: Final = 1000
"""Maximum number of views that are reused. A document has no more roots."""

AnyView = BoardView | CounterView | ListView | MapView | RegisterView | SetView | TextView


def claims_unavailable(root: str) -> Claims:
    """Raise `Unavailable`, for a document without a cluster."""
    raise Unavailable(f"tasks of {root!r} cannot be claimed: the document belongs to no cluster")


class Views:
    """The views of a context.

    Each method raises `Invalid`: `INVALID_NAME`, or `TYPE_CLASH` if the root has another kind.

    Args:
        claims_of: returns the claims of a board, given its name. Raises `Unavailable` if the context's document is not
            known yet.
    """

    def __init__(self, held: ReplicaAccess, claims_of: Callable[[str], Claims] = claims_unavailable) -> None:
        self._held = held
        self._make_claims = claims_of
        self._kept: dict[tuple[type[AnyView], str], AnyView] = {}
        self._read_texts: dict[str, bytearray] = {}  # limited by the number of roots

    def map(self, name: str) -> MapView:
        """Return a root as a map."""
        return self._view(MapView, name, lambda: MapView(self._held, name))

    def list(self, name: str) -> ListView:
        """Return a root as a list."""
        return self._view(ListView, name, lambda: ListView(self._held, name))

    def text(self, name: str) -> TextView:
        """Return a root as a text."""
        return self._view(TextView, name, lambda: TextView(self._held, name, self._read_texts))

    def counter(self, name: str) -> CounterView:
        """Return a root as a counter."""
        return self._view(CounterView, name, lambda: CounterView(self._held, name))

    def set(self, name: str) -> SetView:
        """Return a root as a set."""
        return self._view(SetView, name, lambda: SetView(self._held, name))

    def register(self, name: str) -> RegisterView:
        """Return a root as a register."""
        return self._view(RegisterView, name, lambda: RegisterView(self._held, name))

    def board(self, name: str) -> BoardView:
        """Return a root as a task board."""
        return self._view(BoardView, name, lambda: BoardView(self._held, name, self._make_claims))

    def to_json(self) -> dict[str, JSON]:
        """Return the document as JSON; `kinds.py` has the form of each kind."""
        doc = self._held.doc
        kinds = kinds_in(doc)
        shown: dict[str, JSON] = {}
        roots = known_roots(doc)
        for name in sorted(name for name in roots if not name.startswith(RESERVED)):
            kind = kinds.get(name)
            found = infer_type(doc, name, roots) if kind is None else TYPES[kind]
            if found is not None:  # else it was only accessed, and has no content
                shown[name] = was_read(name, cast("JSON", to_plain(kind, _read(doc, name, found))))
                if found is pycrdt.Text:
                    self._read_texts[name] = bytearray(str(shown[name]).encode())
        return shown

    def forget_reads(self) -> None:
        """Forget which texts the program has read, since it has replaced them in another way."""
        self._read_texts.clear()

    @contextmanager
    def reverting(self) -> Iterator[None]:
        """Forget the reads of the texts that the block takes back, or `set` would take that for another's change."""
        roots = typed_roots(self._held.doc)
        before = {name: str(root) for name in self._read_texts if isinstance(root := roots.get(name), pycrdt.Text)}
        try:
            yield
        finally:
            for name, text in before.items():
                if text != str(roots[name]):
                    self._read_texts.pop(name, None)

    def close(self) -> None:
        """Stop observing texts for their anchors, and maps for their keys."""
        for view in self._kept.values():
            view._close()  # noqa: SLF001 - not a method for programs
            if isinstance(view, TextView):
                view.anchors.close()

    def _view[ViewT: (BoardView, CounterView, ListView, MapView, RegisterView, SetView, TextView)](
        self, kind: type[ViewT], name: str, make: Callable[[], ViewT]
    ) -> ViewT:
        kept = self._kept.get((kind, name))
        if isinstance(kept, kind):
            kept.check()
            return kept
        view = make()
        if len(self._kept) >= KEPT_VIEWS:
            self._kept.clear()
        self._kept[kind, name] = view
        return view


def _read(doc: Document, name: str, found: RootType) -> object:
    if found is pycrdt.Text:
        return str(peek_root(doc, name, pycrdt.Text()))
    if found is pycrdt.Array:
        root = peek_root(doc, name, pycrdt.Array())
        if has_characters(doc, name):  # two replicas concurrently used it as a list and as a text
            return str(peek_root(doc, name, pycrdt.Text()))
        return read_list(root)
    return read_items(peek_root(doc, name, pycrdt.Map()))
