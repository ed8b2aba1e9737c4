"""Write a file that appears only when it is complete."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO

from tallystick._common.system import sync_file


@contextmanager
def replacing(file: Path) -> Iterator[IO[bytes]]:
    """Open a private temporary file in the same folder, which is synced and replaces `file` after the block."""
    handle, name = tempfile.mkstemp(prefix=f".{file.name}.", dir=file.parent)
    written = False
    try:
        with os.fdopen(handle, "wb") as out:
            yield out
            out.flush()
            sync_file(out.fileno())
        Path(name).replace(file)
        written = True
    finally:
        if not written:
            Path(name).unlink()
