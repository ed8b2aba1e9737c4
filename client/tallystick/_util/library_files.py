"""Distinguish the files of Python and of installed packages from those of the program."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final

_LIBRARY: Final = re.compile(f"(site|dist)-packages|^<frozen|^{re.escape(str(Path(os.__file__).parent))}")


def is_of_library(file: str) -> bool:
    """Return whether a file belongs to the standard library or to an installed package."""
    return _LIBRARY.search(file) is not None
