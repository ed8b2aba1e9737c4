"""Log each warning about a run only once in a process."""

import functools
import logging
from typing import Final

from tallystick._warnings import WarningCode, warn

_REMEMBERED: Final = 1000
"""The number of warnings that are remembered, so that they are not logged again."""

logger = logging.getLogger(__name__)


@functools.lru_cache(maxsize=_REMEMBERED)
def warn_once(text: str, *, code: WarningCode) -> None:
    """Log a warning, unless it was logged before."""
    warn(logger, text, code=code)
