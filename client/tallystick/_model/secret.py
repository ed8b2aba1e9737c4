"""`Secret`: a resolved value that is shown and stored as its reference."""

from __future__ import annotations

import hmac
from collections.abc import Callable
from typing import Final, Self, final

SECRET: Final = "$secret"  # noqa: S105 - a key
"""The key that marks an object as a reference to a secret."""


@final
class Secret:
    """The value of a secret, from `client.secrets.resolve`. Only `reveal` returns it.

    `repr`, `str` and f-strings show the reference. Written into a state, pickled or passed to a step, it counts as the
    reference too.

    Example:
        key = await client.secrets.resolve({"$secret": "env:CRM_KEY"})
        headers = {"Authorization": f"Bearer {key.reveal()}"}
    """

    __slots__ = ("_is_text", "_reference", "_reveal")

    def __init__(self, reference: str, value: str, *, is_text: bool = False) -> None:
        self._reference = reference
        self._is_text = is_text
        self._reveal: Callable[[], str] = lambda: value  # debuggers and serializers that list attributes do not call it

    @property
    def reference(self) -> str:
        """The reference, such as `env:CRM_KEY`; or the text with references that was resolved."""
        return self._reference

    def reveal(self) -> str:
        """Return the value."""
        return self._reveal()

    def to_json(self) -> dict[str, str] | str:
        """Return the JSON value that is stored: the one that was resolved."""
        return self._reference if self._is_text else {SECRET: self._reference}

    def __repr__(self) -> str:
        return f"Secret({self._reference!r})"

    def __format__(self, spec: str) -> str:
        return format(repr(self), spec)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Secret):
            return NotImplemented
        mine, theirs = (each.reveal().encode(errors="surrogatepass") for each in (self, other))
        return self._reference == other._reference and hmac.compare_digest(mine, theirs)

    def __hash__(self) -> int:
        return hash(self._reference)

    def __copy__(self) -> Self:
        return self

    def __deepcopy__(self, memo: object) -> Self:
        return self

    def __reduce__(self) -> tuple[type, tuple[object]]:
        stored = self.to_json()
        return type(stored), (stored,)
