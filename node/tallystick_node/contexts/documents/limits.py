"""Internal limits of the document store. Limits that clients notice are in `contexts.limits`."""

from __future__ import annotations

from typing import Final

from tallystick_node.contexts import limits

TAIL_UPDATES: Final = 1000
"""A worker whose replica lacks more updates than this gets a diff, which has all deletions of the document."""
TAIL_BYTES: Final = 4 * 1024 * 1024
"""The same limit for the size of those updates."""

STATE_UPDATES: Final = 5000
"""Updates after the newest stored state before a new one is stored, if they have at least 1/`STATE_PART` of its
bytes."""
STATE_PART: Final = 8
"""A byte of an edit causes at most this many bytes of stored states."""
STATE_UPDATES_AT_MOST: Final = 25_000
"""Updates after the newest state before a new one is stored in any case: they are merged when the document is
loaded."""
STATE_BYTES_AT_MOST: Final = 8 * 1024 * 1024
"""The same limit in bytes. It applies once the updates are also larger than the state."""

COMPACT_UPDATES: Final = 10_000
"""Updates moved into the base of a document in one step."""
COMPACT_SLACK: Final = 20
"""The history may exceed its limits by 1/`COMPACT_SLACK`, so that not every update moves another one."""

DIFF_BYTES: Final = 2 * limits.DOCUMENT_BYTES
"""Update of another node: a document that both sides of a partition have filled."""
PEER_WRITERS: Final = 4 * limits.DOCUMENT_WRITERS
"""Writer ids in an update of another node. Quotas cannot apply to edits that were merged elsewhere."""

PLACED_BYTES: Final = 512 * 1024
"""Document or update size up to which client updates are checked for positions. Computing the positions of such a
document takes about 0.3 s, once after loading."""

EDITS_OF_DIFF: Final = 5000
"""Newest edits that are sent with a diff, and accepted from one."""
EDITS_LOOKED_AT: Final = 20_000
"""Rows of the update log that are searched for edits."""
DELETING_EDITS_COMPARED: Final = 1000
"""Rows of the update log that are searched for an edit that only deletes, to see whether it is known."""

HANDLE_S: Final = 60.0
"""Time after its last use at which a chunked transfer expires."""
HANDLES: Final = 1000
"""Simultaneous transfers in each direction."""
HANDLES_BYTES: Final = 256 * 1024 * 1024
"""Size of all transfers in one direction."""

EXACT_BYTES: Final = 1024 * 1024
"""Document size up to which the exact size is computed on request; the size of larger ones is estimated."""
CHECKED_WRITERS: Final = 64
"""Writers up to which the state vector is verified after each merge; for more, only when a state is stored."""

EARLY_REQUESTS: Final = 16
"""Batch size up to which responses are sent before the commit. Larger batches share one sync, so it would not pay."""

HISTORY_PAGE: Final = 100
HISTORY_PAGE_AT_MOST: Final = 1000
DOCUMENTS_PAGE: Final = 1000
"""Documents in one response."""
PREFIXES: Final = 4096
"""Ranges in one request."""

EDITS_BY_WRITER: Final = 10_000
"""Newest edits in which the actor of a writer id is looked up."""

OVERLAPS: Final = 10_000
"""Newest overlaps kept for one document."""
OVERLAPS_TRIMMED: Final = 100
"""New overlaps after which old ones are deleted."""
OVERLAPS_PAGE_AT_MOST: Final = 200
OVERLAPS_DOCUMENTS: Final = 256
"""Documents whose recent edits are remembered for comparison; the least recently edited ones are removed."""
OVERLAP_UPDATE_BYTES: Final = 64 * 1024
"""Larger updates are not compared with others, and their values are not shown."""
OVERLAP_VALUE_BYTES: Final = 1024
"""Size of a value in a list of overlaps, as JSON; larger values are omitted."""

LAYOUT_BYTES: Final = 4 * 1024 * 1024
"""Document size up to which blame and the paths of overlaps are available."""
BLAME_LINES: Final = 2000
"""Lines in one response."""
BLAME_BYTES: Final = 1024 * 1024
"""Size of all values in one response."""
BLAME_VALUE_BYTES: Final = 16 * 1024
"""Size of one value; a larger one is null."""

SCHEMA_DOCUMENT_BYTES: Final = 256 * 1024
"""Document size up to which edits are validated against the schema."""
SCHEMA_DOCUMENTS: Final = 32
"""Documents whose schema violations are remembered."""
SCHEMAS: Final = 32
"""Parsed schemas that are cached."""
