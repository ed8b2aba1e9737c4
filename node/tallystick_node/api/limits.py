"""Limits of the connections that carry clients' calls."""

from typing import Final

PART_BYTES: Final = 64 * 1024
"""Larger responses are sent in parts of this size."""
RESULTS_BYTES: Final = 256 * 1024
"""Results are combined in one message up to this size."""
TOGETHER: Final = 32
"""Calls that are handled together, also of different clients."""
TOGETHER_BYTES: Final = 512 * 1024
"""Size at which a group of calls is complete: the writes of a group then fit into one command."""
GROUPS: Final = 16
"""Groups of calls that run at the same time for one client; if several clients make calls, each gets an equal share, at
least one. Further calls wait."""
MAX_RESULTS: Final = 4096
"""Unsent results of a client; beyond it, no more calls are read from that client."""
TOGETHER_FROM_S: Final = 0.5
"""A call with less time left is handled alone, since its deadline would end the others' wait."""
SHARED_STREAMS: Final = 50_000
"""Waits and readers on the call connections of all clients. The streams of workers have as many places of their own."""
WORKER_STREAMS: Final = 5000
"""gRPC streams of workers. They don't count towards `max_concurrent_calls`."""
STREAMS_STARTED: Final = 64
"""Shared streams that start in one pass of the event loop, so that thousands of them don't delay heartbeats."""
END_S: Final = 1.0
"""Time that a stopping node waits for cancelled streams."""
