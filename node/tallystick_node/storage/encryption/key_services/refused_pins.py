"""Remembers in the data folder that a token has refused a PIN, since a supervisor starts a failed node again and again.

Nothing of the PIN is stored, not even a hash: a mistyped PIN is short, and close to the right one. A file with a PIN is
recognized by its inode and the time of its last change.
"""

from __future__ import annotations

import json
import logging
from pathlib import Path
from typing import Final

from tallystick._private_files import make_private_folder, open_private
from tallystick_node.storage.encryption.limits import KEY_FILE_BYTES
from tallystick_node.storage.identity import REFUSED_PIN_NAME

log: Final = logging.getLogger(__name__)


class RefusedPins:
    """For each master key, the version of the PIN's source that its token refused last."""

    def __init__(self, folder: Path) -> None:
        self.path = folder / REFUSED_PIN_NAME

    def get(self, key_name: str) -> str | None:
        """Return the version that was refused, or None."""
        return self._read().get(key_name)

    def set(self, key_name: str, version: str | None) -> None:
        """Record a refusal, or forget it (None)."""
        before = self._read()
        after = {name: each for name, each in (before | {key_name: version}).items() if each is not None}
        if after == before:
            return
        try:
            if not after:
                self.path.unlink(missing_ok=True)
                return
            make_private_folder(self.path.parent)
            with open_private(self.path, "wb") as file:
                file.write(json.dumps(after).encode())
        except OSError as error:
            extra = {"event": "refused_pin_not_recorded", "path": str(self.path), "why": error.strerror}
            log.warning("the next start may try a refused PIN again, which can lock the token", extra=extra)

    def _read(self) -> dict[str, str]:
        try:
            with self.path.open("rb") as file:
                found = json.loads(file.read(KEY_FILE_BYTES))
        except (OSError, ValueError, RecursionError):
            return {}
        return found if isinstance(found, dict) else {}
