"""The release 0.3.0. Importing this module makes the modules of the earlier releases importable."""

import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.append(str(HERE.parent / "v0_2"))

from checking import Release  # noqa: E402

RELEASE = Release("0.3.0", "941b81f5", HERE)
