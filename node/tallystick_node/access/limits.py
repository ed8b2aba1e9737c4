"""Limits of access rules, of the checks of calls, and of tokens."""

from __future__ import annotations

from typing import Final

DOCUMENT_BYTES: Final = 1024 * 1024
"""The access document, as compact JSON."""

IDENTITY_CHARS: Final = 200
"""The name of an identity or a group."""

PERMISSIONS_IN_MEMORY: Final = 10_000
"""Identities whose rights a node keeps ready; the one used longest ago is dropped first."""

SCOPES_IN_MEMORY: Final = 256
"""Pairs of a right and a namespace that are kept ready for one identity."""

RECHECKS: Final = 16
"""Attempts at a command while the rules change between its check and its commit."""

RANGES_AT_ONCE: Final = 50
"""Ranges of names that a filtered listing reads before other calls are served."""

FILTERS_IN_MEMORY: Final = 1024
"""Sets of visible names that are kept ready for listings and watches."""

ASKERS_IN_MEMORY: Final = 10_000
"""Agents whose names are kept by their digests, to filter questions."""

# Checks of calls.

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

# JWTs and their keys.

JWT_LEEWAY_S: Final = 30
"""Time for which a JWT is accepted before its `nbf` and after its `exp`, since clocks differ."""

JWTS_IN_MEMORY: Final = 10_000
"""Verified JWTs whose identities a node keeps; the one used longest ago is dropped first."""

KEYS_BYTES: Final = 1024 * 1024
"""The key set of `jwt_keys`."""

KEYS: Final = 100
"""Signing keys in that set."""

RSA_BITS: Final = 2048
"""Shortest RSA key that is used."""

KEYS_FETCH_S: Final = 10.0
"""Time for reading the key set."""

KEYS_URL_EVERY_S: Final = 3600.0
"""Interval at which a key set is read from its URL."""

KEYS_AGAIN_S: Final = 30.0
"""Shortest interval at which JWTs with unknown keys make a node read the URL; also the pause after a failure."""

KEYS_FILE_EVERY_S: Final = 1.0
"""Interval at which a key set is read from its file."""

KEYS_FIRST_EVERY_S: Final = 5.0
"""Pause after a failure while a node has never read the key set."""

KEYS_WAIT_S: Final = 0.5
"""Time for which a call waits while the key set is read. After that its client tries again."""
