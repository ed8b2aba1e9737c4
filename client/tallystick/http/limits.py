"""Limits of the HTTP API, for each process."""

from __future__ import annotations

from typing import Final

BODY_BYTES: Final = 4 * 1024 * 1024
"""Size of a request's body. A larger one is refused with 413."""

USER_BODY_BYTES: Final = 256 * 1024
"""The same for the users of a `Policy`, unless it sets `max_body_bytes`."""

OPERATIONS: Final = 10_000
"""Operations of a mutation, as on the nodes. More are refused with 413 before they are validated."""

MESSAGE_BYTES: Final = 512 * 1024
"""Size of a message for an inbox, as on the nodes. A larger one is refused with 413 before it is converted."""

MUTATION_BYTES: Final = 1024 * 1024
"""Size of a mutation, as on the nodes. A body with too many values for it is refused with 413 before it is parsed."""

LABEL_BYTES: Final = 200
"""Size of the id and of the workflow's name of a run, as on the nodes."""

SMALL_BODY_BYTES: Final = 64 * 1024
"""A larger body is parsed and converted on a thread; with `--forward-tokens`, once a node has accepted the token."""

PAGE_ITEMS: Final = 1000
"""Items of a page. The default is 100."""

PAGE_BYTES: Final = 4 * 1024 * 1024
"""A page ends with the item that exceeds this size."""

WAIT_S: Final = 300.0
"""Longest `wait_s` of a request for a run."""

OPEN_STREAMS: Final = 10_000
"""Event streams and waits for runs that are open at once. Further ones are refused with 503."""

STREAMS_STARTED: Final = 32
"""Those that start in one pass of the event loop."""

KEEPALIVE_S: Final = 15.0
"""Interval at which a stream sends a comment, so that proxies keep it open, and asks the host's function again."""

START_S: Final = 10.0
"""A new stream ends if no node answers for this long, and the reader connects again."""

UNSENT_FRAMES: Final = 4
"""Events that are queued for a connection."""

UNSENT_BYTES: Final = 1024 * 1024
"""Size of the events of a shared watch that wait for one reader. A slower reader catches up from a node."""

SHARED_WATCHES: Final = 16
"""Watches on the nodes that streams share, one for each first part of names. Beyond it, all names share one."""

CATCH_UPS: Final = 32
"""Streams that read past events from a node at once. Others wait for their turn."""

RUN_READS: Final = 64
"""Reads of runs that one client makes at once."""

READ_ATTEMPTS: Final = 3
"""Attempts at such a read in a burst."""

USER_ID_CHARS: Final = 100
"""Characters of a user's encoded id in the names of her agents. A longer id is cut, and ends in a hash."""

FORWARDED_TOKENS: Final = 256
"""Clients that `--forward-tokens` keeps, one for each token. While all are in use, other tokens get 503."""
