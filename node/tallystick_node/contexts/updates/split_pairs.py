"""Builds the edit that prepares a document for an update which splits a surrogate pair.

JavaScript can put a position into the middle of an emoji. Yjs then replaces both halves by U+FFFD, while yrs counts
wrongly and loses the next character. So the node first inserts U+FFFD on both sides of the emoji, and deletes it. Both
libraries split deleted content alike.

A replica that was away gets this edit and the update in one diff, and applies deletions last. It loses nothing if the
insertions have already separated the emoji from its neighbours. yrs applies the highest writer id first, so these edits
get the highest ids, each a lower one than the edit before.
"""

from __future__ import annotations

import hashlib
import itertools
from collections.abc import Collection
from typing import Final

from tallystick_node.contexts.limits import LAST_WRITER
from tallystick_node.contexts.updates import delete_sets as deletions
from tallystick_node.contexts.updates.decode import Kind
from tallystick_node.contexts.updates.delete_sets import Deletes
from tallystick_node.contexts.updates.encode import Content, encode_struct, encode_update
from tallystick_node.contexts.updates.layout import Layout
from tallystick_node.contexts.updates.lib0 import Id

_REPLACEMENT: Final = Content(Kind.STRING, 1, "\ufffd".encode())
_BLOCK_IDS: Final = 2**28
"""Writer ids from which one edit gets its own."""


def replace_pairs(layout: Layout, halves: Collection[Id], deletes: Deletes, writers: Collection[int]) -> bytes:
    """Return an update that replaces each pair by two U+FFFD.

    Args:
        halves: the second ids of the pairs.
        deletes: deletions of the document and of the update that splits the pairs. A deleted half shows no U+FFFD.
        writers: the writer ids of the document.
    """
    structs: list[bytes] = []
    replaced: list[Id] = []
    for second in sorted(halves):
        first = Id(second.writer, second.clock - 1)
        before, after = layout.neighbours(first, second)
        structs += encode_struct(_REPLACEMENT, before, first), encode_struct(_REPLACEMENT, second, after)
        replaced += first, second
    writer = _writer_of(b"".join(structs), writers)
    unseen = [Id(writer, clock) for clock, half in enumerate(replaced) if deletions.contains(deletes, *half)]
    gone: dict[int, list[tuple[int, int]]] = {}
    for at in replaced + unseen:
        gone.setdefault(at.writer, []).append((at.clock, at.clock + 1))
    return encode_update(Id(writer, 0), structs, {owner: deletions.normalize(some) for owner, some in gone.items()})


def _writer_of(structs: bytes, writers: Collection[int]) -> int:
    """Return an id of the highest unused block. Two nodes that make the same edit get the same id."""
    used = {(LAST_WRITER - writer) // _BLOCK_IDS for writer in writers}
    block = next(block for block in itertools.count() if block not in used)
    return LAST_WRITER - block * _BLOCK_IDS - int.from_bytes(hashlib.sha256(structs).digest()) % _BLOCK_IDS
