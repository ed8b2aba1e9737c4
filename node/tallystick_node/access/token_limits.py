"""Limits of JWTs and their keys."""

from typing import Final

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
