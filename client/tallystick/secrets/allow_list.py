"""The paths that a source may read. A model may have written the reference, so a path has only one spelling."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from tallystick.errors import Invalid

_PART: Final = r"(?!\.++(?:[/#]|\Z))[A-Za-z0-9_+=.@!-]++"
_NAME: Final = re.compile(rf"/?{_PART}(?>(?:/{_PART})*)(?:#[A-Za-z0-9_+=.@:/-]++)?")
"""No part is empty or only dots, and the path has no `%`, `?`, `\\` or `:`. Names that AWS manages have a `!`."""


class AllowList:
    """Paths, each with all below it, and single fields (`path#field`).

    Raises:
        Invalid: it is empty, or an entry is not a path.
    """

    def __init__(self, entries: Iterable[str], *, example: str) -> None:
        given = [entries] if isinstance(entries, str) else list(entries)
        self._entries = [each.removesuffix("/") for each in given if isinstance(each, str)]
        if not given or len(self._entries) < len(given) or not all(map(_NAME.fullmatch, self._entries)):
            raise Invalid(
                f"allow is a list of paths such as [{example!r}], without `*`, `..` or `:`; each allows all below it",
                metadata={"field": "allow"},
            )

    def __repr__(self) -> str:
        return repr(self._entries)

    def has(self, name: str) -> bool:
        """Return whether `path` or `path#field` may be read."""
        path = name.partition("#")[0]
        return _NAME.fullmatch(name) is not None and any(
            each in (name, path) or path.startswith(f"{each}/") for each in self._entries
        )
