"""How many examples the expensive searches try."""

from __future__ import annotations

import math
import os


def share_of(examples):
    """Return this number, or the share of it that `TEST_EXAMPLES_SHARE` names. `.ci/run` sets that without `--soak`."""
    return math.ceil(examples * float(os.environ.get("TEST_EXAMPLES_SHARE", "1")))
