"""A set in which adding an element wins over a concurrent removal.

- Each writer has its own key for each element. Removing an element deletes the keys that this replica knows; a key that
  is set concurrently is a new item of the document, which the deletion does not affect.
- `add` always writes, even if the element exists, so that it wins over a concurrent removal.
- Elements are scalars, and equal if their JSON is equal: 1 and True are two elements.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, MutableSet
from typing import TypeAlias, TypeGuard

from tallystick.contexts.views.kinds import Kind, element_key, element_of, element_text, set_elements
from tallystick.contexts.views.root import MapRoot, View
from tallystick.contexts.views.values import check_key, normalise
from tallystick.errors import Invalid, Reason

Element: TypeAlias = str | int | float | bool | None
"""Types of elements."""


class SetView(View[MapRoot], MutableSet[Element]):
    """A root as a set, with the methods of a Python set. It is sorted by the elements' JSON.

    Raises:
        Invalid: `INVALID_VALUE`: not a scalar; `TOO_LARGE`; `TYPE_CLASH`: the root has another kind.
    """

    kind = Kind.SET

    def __contains__(self, element: object) -> bool:
        return bool(self._keys(element))

    def __iter__(self) -> Iterator[Element]:
        return iter(self.elements())

    def __len__(self) -> int:
        return self._count(element_of)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._name!r}, {self.elements()!r:.200})"

    def elements(self) -> list[Element]:
        """Return the content as a list."""
        return [element for element in set_elements(self._root().keys()) if _is_scalar(element)]

    def add(self, element: Element) -> None:
        """Add an element. It is an edit even if the element exists; in a loop, check `in` first."""
        self.update([element])

    def update(self, elements: Iterable[Element]) -> None:
        """Add all elements, in one edit."""
        writer = self._held.writer
        keys = [element_key(self._check_element(element), writer) for element in elements]
        if not keys:
            return
        with self._edit(sets=keys) as root:
            for key in keys:
                root[key] = True

    def discard(self, element: Element) -> None:
        """Remove an element if it exists. A concurrent `add` wins."""
        self._remove(self._keys(element))

    def clear(self) -> None:
        """Remove all current elements, in one edit. Elements that are added concurrently stay."""
        self._remove(list(self._root().keys()))

    @classmethod
    def _from_iterable[T](cls, elements: Iterable[T]) -> set[T]:
        """Return the result of `|`, `&`, `-` and `^` as a plain set."""
        return set(elements)

    def _keys(self, element: object) -> list[str]:
        text = _text_of(element)
        return [] if text is None else [key for key in self._keys_from(f"{text}#") if element_of(key) == text]

    def _remove(self, keys: list[str]) -> None:
        if not keys:
            return
        with self._edit() as root:
            for key in keys:
                del root[key]

    def _check_element(self, element: Element) -> Element:
        if not _is_scalar(element):
            raise Invalid(
                f"not a valid element: {element!r:.50}; use a str, a number, a bool or None, at {self._path}",
                reason=Reason.INVALID_VALUE,
                metadata={"path": self._path},
            )
        plain = normalise(element, self._path)
        check_key(element_key(plain, self._held.writer), self._path)
        return element if isinstance(plain, list | dict | bytes) else plain


def _is_scalar(element: object) -> TypeGuard[Element]:
    return element is None or isinstance(element, str | int | float)


def _text_of(element: object) -> str | None:
    """Return an element as JSON text, or None if a set can't contain it."""
    if isinstance(element, str | int | float) or element is None:
        try:
            return element_text(normalise(element, ""))
        except Invalid:
            return None
    return None
