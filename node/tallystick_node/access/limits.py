"""Limits of access rules, tokens and the audit log."""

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
