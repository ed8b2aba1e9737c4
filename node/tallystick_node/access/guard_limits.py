"""Limits of the checks of calls."""

from typing import Final

CATCH_UP_S: Final = 0.5
"""Time for which a node waits for newer access rules before it refuses a call."""

STREAM_NEEDS: Final = 1024
"""Agents of an `AppendStream`, the last ones written, whose revocation ends it. Each request is checked in any case."""

DRAIN_PAUSE_S: Final = 0.1
"""The refusal of a client's stream is sent once the client has sent nothing for this long."""

DRAIN_S: Final = 1.0
"""Longest wait for such a pause."""

EXPIRY_MIN_S: Final = 0.05
"""Shortest interval between two checks of an open stream's token."""

EXPIRY_MAX_S: Final = 10.0
"""Longest interval between two checks of an open stream's token, in case the clock is set forward."""

REFUSALS_EVERY_S: Final = 60
"""Equal refusals are logged once in this time. The audit log and the metrics have all."""

REFUSALS_LOGGED: Final = 100
"""Different refusals that are logged in that time."""
