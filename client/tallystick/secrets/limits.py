"""Limits of secrets."""

from __future__ import annotations

from typing import Final

MIN_CHARS: Final = 8
"""Shorter values are not redacted, since they also occur in ordinary text."""

VALUE_CHARS: Final = 64 * 1024
"""Maximum length of the value of a secret."""

REMEMBERED: Final = 1000
"""Number of values that a client caches and redacts: those resolved last, rotated ones included."""

REFERENCES: Final = 1000
"""Maximum number of different references in one value."""

RESOLVED_CHARS: Final = 64 * 1024 * 1024
"""Maximum length of all secrets that one call puts into texts."""

FETCHES: Final = 8
"""Maximum number of requests of a client to its sources at a time."""

CACHE_S: Final = 60.0
"""How long a value from Vault or AWS is used before it is fetched again, unless `cache_s` says otherwise."""

SUBJECT_CHARS: Final = 1024
"""Maximum length of the name of a subject."""

SUBJECT_KEYS: Final = 10_000
"""Number of keys of subjects that are cached, and maximum number of subjects in one value."""

SUBJECT_CACHE_S: Final = 10.0
"""How long the key of a subject is used for reading before it is fetched again, unless `cache_s` says otherwise."""
