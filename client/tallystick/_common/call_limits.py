"""Limits of the streams between a client and a node: the one that carries its calls, and watches."""

from __future__ import annotations

from typing import Final

MAX_REQUEST_BYTES: Final = 8 * 1024 * 1024
"""Largest request that a client sends."""
REQUEST_BYTES: Final = 256 * 1024
"""Larger requests are sent as separate gRPC calls, so that they do not delay others."""
CALLS_BYTES: Final = 512 * 1024
"""Calls are combined in one message up to this size."""
MESSAGE_CALLS: Final = 32
"""Calls from which a message is sent over TCP at once, so that the node works while the client makes further calls."""
MAX_CALLS: Final = 4096
"""Calls waiting on one stream; further ones are separate gRPC calls."""
RUN_WRITES: Final = 64
"""Concurrent writes of steps and permits that a client sends at once."""
STREAMS_WOKEN: Final = 32
"""Waits that continue in one pass of the event loop."""
IDLE_S: Final = 10.0
"""Time after which a stream without calls is closed, since a node serves a limited number of streams."""
END_S: Final = 0.2
"""How long closing an idle stream waits for the node to end it, before it is cancelled."""
CLOSE_S: Final = 1.0
"""How long closing a stream waits for gRPC to confirm that it is cancelled."""
UNSUPPORTED_S: Final = 60.0
"""Time after which a server without this service is asked again."""
FRAME_BYTES: Final = 4 * 1024 * 1024
"""Largest message on a TCP connection for calls; a larger one closes it."""
FRAMES_FROM_CALL: Final = 8
"""Number of calls after which a client opens a TCP connection for calls: programs that make a few do not need it."""
FRAMES_OPEN_S: Final = 2.0
"""Timeout for opening a TCP connection for calls. Until it is open, calls use the gRPC stream."""
FRAMES_RETRY_S: Final = 60.0
"""Time for which calls use the gRPC stream after a TCP connection for calls failed."""
FRAMES_STABLE_S: Final = 10.0
"""Age from which a closed TCP connection for calls is replaced at once, and does not count as failed."""
UNSERVED_S: Final = 5.0
"""A run that has been ready for this many seconds counts as one that no worker takes."""

RUNS_READ: Final = 1000
"""Runs that one call reads."""
READ_PATHS: Final = 1000
"""Paths in one read of parts of a state."""
READ_PATH_BYTES: Final = 4096
"""One of these paths, or a key of a filter of checkpoints."""
READ_PARTS_BYTES: Final = 16 * 1024 * 1024
"""The parts of one state together, which can exceed the state if paths overlap."""
WHERE_CONDITIONS: Final = 100
"""Conditions in a filter of checkpoints."""
WHERE_BYTES: Final = 128 * 1024
"""The values of these conditions together, as JSON text."""

TOKEN_CHARS: Final = 7000
"""Length of a token. gRPC and the HTTP port accept headers of 8 KiB."""

TOKEN_FILE_S: Final = 1.0
"""Time after which a client that makes calls reads its token file again."""
CUT_OFF_S: Final = 2.0
"""Time without a leader after which a node's watches move to another one that has a leader. Checked every 5 s."""
ASK_OTHERS_S: Final = 1.0
"""Time for which such a watch waits for the answers of the other nodes."""
REFERENCES_KEPT: Final = 1024
"""Names of agents that a client process keeps in the form in which calls carry them."""

REQUEST_LEASES: Final = 200
"""Maximum number of leases in one request of a client, which is the node's limit."""

RUNS_RENEWED: Final = 10_000
"""Runs that the lease of a worker renews with one command. A worker with more runs sends several."""
