"""Restore values that were pickled by an older version."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import fields


def reads_older_pickles[T](kind: type[T]) -> type[T]:
    """Let a frozen dataclass load pickles that lack its newest fields. Those fields get their defaults."""
    kind.__setstate__ = _set_fields  # type: ignore[attr-defined]
    return kind


def _set_fields(value: object, state: Sequence[object]) -> None:
    complete = type(value)(*state)
    for field in fields(complete):  # type: ignore[arg-type]  # it is a dataclass
        object.__setattr__(value, field.name, getattr(complete, field.name))
