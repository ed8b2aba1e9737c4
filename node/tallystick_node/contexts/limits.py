"""Limits of shared contexts. They may change from release to release."""

from __future__ import annotations

from typing import Final

from tallystick_node.core import limits as core_limits

UPDATE_BYTES: Final = 1024 * 1024
"""One update of an agent. That of a Yjs client or of another node may have the size of a document."""

DOCUMENT_BYTES: Final = 64 * 1024 * 1024
"""One document, encoded; an update that would exceed it is refused with `CONTEXT_QUOTA`."""

DOCUMENT_WRITERS: Final = 50_000
"""Writer ids in one document; an update with another one is refused with `WRITERS_QUOTA`."""

UPDATE_DEPTH: Final = 64
"""Nesting of a value inside an update, and of types inside types."""

DOCUMENT_ROOTS: Final = 1000
"""Roots of one document."""

SEED_BYTES: Final = 256 * 1024
"""The initial content of a document."""

SCHEMA_BYTES: Final = 64 * 1024
"""The schema of a document."""

BASE_BYTES: Final = 1536 * 1024
"""The content at the start of an epoch, which is stored in the replicated log. A larger document cannot be
compacted."""

RENUMBERED_BYTES: Final = 4 * 1024 * 1024
"""A document with the traces of its deleted items, up to which nodes convert late edits after a compaction. That
costs about 2 s and 100 MiB for each MiB, in the compaction and for the first late edit on a node."""

CARRIED_UPDATES: Final = 10_000
"""Late updates of one writer that are converted to a new epoch; more go back to the client."""

SEALS_KEPT: Final = 64
"""Compactions of a document after which a node still recognizes a repeated edit as one that it has."""

LATE_EDITS_KEPT: Final = 200_000
"""Late edits of one document that a node keeps aside; the oldest are dropped first."""

CONVERTER_IDLE_S: Final = 60.0
"""Time after the last late update for which the previous epoch of its document stays in memory."""

VERSION_BYTES: Final = 1536 * 1024
"""A named version, compressed. It is stored in the replicated log."""

WRITERS_BLOCK: Final = 1024
"""Writer ids assigned at a time."""

FIRST_WRITER: Final = core_limits.FIRST_WRITER
"""The first writer id that the cluster assigns; Yjs clients choose smaller ones by themselves."""

FIRST_DRAWN_WRITER: Final = 2**36
"""The first writer id that replicas draw at random. The cluster assigns fewer ids than there are below it."""

DRAWN_WRITERS_END: Final = 2**41
"""The end of these ids, which is excluded. Restored clusters assign higher ones."""

WEB_CAUSE: Final = "yjs"
"""`cause` of edits that come from Yjs clients."""

RESENT_CAUSE: Final = "resent"
"""`cause` of edits that the cluster had lost, and that a replica sent again."""

RUN_CAUSE: Final = "agent.edit_context"
"""`cause` of the recorded edits of workflows."""

LAST_WRITER: Final = core_limits.LAST_WRITER
"""The highest writer id: the largest integer that JavaScript represents exactly."""

LAST_CLOCK: Final = 2**31 - 1
"""Items that one writer id can insert into a document; yrs counts them in 32 bits."""

BASE_WRITER: Final = 1
"""Writer id of initial content and of the content at the start of an epoch."""

PRESENCE_BYTES: Final = 8 * 1024
"""Presence data of one client in one document."""

PRESENCE_STATES: Final = 1000
"""Clients with presence data in one document."""

PRESENCE_TTL_S: Final = 30.0
"""Time after which presence data expires, unless the client repeats it."""

YJS_REFUSED_S: Final = 10.0
"""Time after a close code 44xx in which the same Yjs client gets an HTTP error for the same document."""

YJS_REFUSED_CLIENTS: Final = 4096
"""Refused Yjs clients that a node remembers; the oldest are forgotten first."""

CONNECTION_DOCUMENTS: Final = 1000
"""Documents that one connection can open at the same time."""

SUBSCRIBER_BYTES: Final = 4 * 1024 * 1024
"""Updates that wait for one subscriber. Beyond it, they are replaced by one combined update."""

PART_BYTES: Final = 256 * 1024
"""One part of a larger transfer: to clients, between nodes, and between a node and its document worker."""

LOADED_BYTES: Final = 256 * 1024 * 1024
"""Documents that the document worker keeps in memory, by encoded size. The least recently used are unloaded."""

LOADED_DOCUMENTS: Final = 2000
"""Documents that the document worker keeps in memory, whatever their size."""

HISTORY_UPDATES: Final = 200_000
"""Updates kept as the history of one document. Older ones are merged into its base."""

HISTORY_BYTES: Final = 128 * 1024 * 1024
"""Size of the updates kept as the history of one document."""

WORKER_REQUESTS: Final = 2000
"""Requests waiting for the document worker; more are refused with `OVERLOADED`."""

WORKER_BYTES: Final = 32 * 1024 * 1024
"""Size of all requests waiting for the document worker."""

BACKUP_HOLD_S: Final = 10.0
"""Workflows' reads and edits of contexts wait this long for a backup whose node has gone silent."""

TURN_S: Final = 10.0
"""Other runs wait this long for the edit of a worker that has gone silent in its turn."""
TURN_WAIT_S: Final = 0.5
"""One request waits this long for a turn. Its client then asks again."""
TURN_DOCUMENTS: Final = 10_000
"""The leader keeps the turns of this many documents."""
