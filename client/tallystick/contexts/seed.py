"""Initial content of a new context. It is committed with the creation, so that two creators don't both insert it."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager
from typing import Final, cast

import pycrdt

from tallystick._model.json import JSON, JSONLike
from tallystick.contexts.node_records import RootContent
from tallystick.contexts.typed_document import Document, convert_panics
from tallystick.contexts.views.kinds import RESERVED, Kind, root_key
from tallystick.contexts.views.root import MapRoot, kinds_in
from tallystick.contexts.views.views import Views
from tallystick.errors import Invalid

SEED_WRITER: Final = 1
"""Writer id of initial content, and of the rebuilt content of a new generation. No replica uses it."""


class _Seed:
    """A document without a replica, as the views need it."""

    actor = ""
    writer = SEED_WRITER

    def __init__(self, schema: JSON) -> None:
        self.doc = Document(SEED_WRITER)
        self.schema = schema

    def transaction(self, cause: str = "") -> AbstractContextManager[object]:
        """Return a transaction of the document."""
        del cause
        return self.doc.transaction()

    def unix_ms(self) -> int:
        """Return 0: initial content has no time."""
        return 0


def as_json(update: bytes) -> JSON:
    """Return a whole document in the form of `Context.to_json`.

    Raises:
        Corrupt: pycrdt can't apply it.
    """
    held = _Seed(None)
    with convert_panics():
        held.doc.apply_update(update)
        return Views(held).to_json()


def as_roots(update: bytes) -> dict[str, RootContent]:
    """Return the roots of a whole document with their kinds. Raises as `as_json`."""
    held = _Seed(None)
    with convert_panics():
        held.doc.apply_update(update)
        kinds, values = kinds_in(held.doc), Views(held).to_json()
    return {name: RootContent(kinds.get(name, _kind_of(value)).value, value) for name, value in values.items()}


def _kind_of(value: JSON) -> Kind:
    return Kind.TEXT if isinstance(value, str) else Kind.LIST if isinstance(value, list) else Kind.MAP


def seed_of(content: Mapping[str, JSONLike] | bytes | None, schema: JSON = None) -> bytes:
    """Return initial content as an update. An object becomes a map, an array a list, a string a text; each is a root.

    Raises:
        Invalid: a root has another type, or contains a value that views refuse.
    """
    if content is None or isinstance(content, bytes):
        return content or b""
    seed = _Seed(schema)
    views = Views(seed)
    with seed.doc.transaction():
        for name, value in content.items():
            if isinstance(value, Mapping):
                kind = views.map(name).kind
                views.map(name).update(value)
            elif isinstance(value, str):
                kind = views.text(name).kind
                views.text(name).append(value)
            elif isinstance(value, list | tuple):
                kind = views.list(name).kind
                views.list(name).extend(value)
            else:
                raise Invalid(f"the root {name!r} of the initial content must be an object, an array or a string")
            declared = cast("MapRoot", seed.doc.get(RESERVED, type=pycrdt.Map))
            declared[root_key(name)] = str(kind)  # also for an empty root
    return seed.doc.get_update() if content else b""
