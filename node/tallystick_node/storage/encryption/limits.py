"""Limits of encryption at rest."""

from __future__ import annotations

from typing import Final

DATA_KEY_AGE_DAYS: Final = 90
"""Age at which a data key gets a successor, at the next start of the node. Existing files keep their key."""

DATA_KEYS: Final = 256
"""Data keys in a keyring. `tallystick keys rotate` leaves one."""

KEY_SERVICE_S: Final = 60.0
"""Time for which a key service that doesn't answer is tried again."""

KEY_REQUEST_S: Final = 10.0
"""Time limit of one request to Vault or AWS KMS, for connecting and for the answer."""

TOKEN_CHECK_S: Final = 3600.0
"""Longest time between two renewals of a periodic token for Vault; a quarter of its period, if that is shorter."""

KEY_FILE_BYTES: Final = 64 * 1024
"""A file with a master key or a recovery key, and the header of an encrypted backup, archive or export."""

RECOVERY_KEY_MIN_BITS: Final = 2048
"""Smallest RSA key for recovery. `tallystick keys new` makes one of 3,072 bits."""
