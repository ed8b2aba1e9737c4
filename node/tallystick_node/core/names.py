"""The characters that names of namespaces, agents, branches, contexts and others may have."""

from __future__ import annotations

import re
from typing import Final

from tallystick.errors import Invalid, Reason
from tallystick_node.core import limits

_NAME: Final = re.compile(rf"[A-Za-z0-9][A-Za-z0-9._:/@-]{{0,{limits.NAME_CHARS - 1}}}")


def is_name(name: str) -> bool:
    """Return whether `check_name` accepts a name."""
    return _NAME.fullmatch(name) is not None


def check_name(field: str, name: str) -> None:
    """Raise `Invalid` (`INVALID_NAME`) unless a name starts with a letter or digit and has only those and `._:/@-`."""
    if _NAME.fullmatch(name) is None:
        raise Invalid(
            f"{field} {name[:50]!r} is not a valid name: use 1 to {limits.NAME_CHARS} of A-Z a-z 0-9 . "
            "_ : / @ -, starting with a letter or digit",
            reason=Reason.INVALID_NAME,
            metadata={"field": field, "limit": str(limits.NAME_CHARS)},
        )
