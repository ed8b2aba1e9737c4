"""The rules for the tags and the priority of a run. Requests and rows have each tag as the text `name=value`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from tallystick.errors import Invalid

RUN_TAGS: Final = 16
"""Tags of one run, including those that it inherits."""

TAG_BYTES: Final = 200
"""Length of the name of a tag, and of its value."""

HIGHEST_PRIORITY: Final = 100
"""The highest priority of a run. The lowest is 0."""


def tag_texts(tags: Mapping[str, str] | None, inherited: Sequence[str] = ()) -> tuple[str, ...]:
    """Return a caller's tags as sorted texts, with the inherited ones of other names. Raises `Invalid`."""
    if tags is None:
        return tuple(inherited)
    if not isinstance(tags, Mapping) or not all(isinstance(each, str) for pair in tags.items() for each in pair):
        raise _invalid('tags must be a dict of strings, such as {"customer": "acme"}; convert numbers with str()')
    if any("=" in name for name in tags):
        raise _invalid("the name of a tag can't contain '='")
    texts = tuple(sorted("=".join(pair) for pair in {**tags_of(inherited), **tags}.items()))
    check_tags(texts)
    return texts


def tags_of(texts: Iterable[str]) -> dict[str, str]:
    """Return the values of tags by their names."""
    return {name: value for name, _, value in (text.partition("=") for text in texts)}


def parse_tags(texts: Sequence[str]) -> dict[str, str]:
    """Return the tags that someone has typed, or raise `Invalid`."""
    check_tags(texts)
    return tags_of(texts)


def check_tags(texts: Sequence[str]) -> None:
    """Raise `Invalid` unless one run can have these tags."""
    if len(texts) > RUN_TAGS:
        raise _invalid(f"a run can have {RUN_TAGS} tags, including those of its parent, but these are {len(texts)}")
    for text in texts:
        name, _, value = text.partition("=")
        if not (name and value and text.isprintable()):
            raise _invalid("each tag needs a name and a value of printable text, as in customer=acme")
        if max(len(name.encode()), len(value.encode())) > TAG_BYTES:
            raise _invalid(f"the name and the value of a tag can each have {TAG_BYTES} bytes; use a shorter id")
    if len(tags_of(texts)) < len(texts):
        raise _invalid("a tag has only one value, but a name is given twice")


def check_priority(priority: object) -> None:
    """Raise `Invalid` unless a run can have this priority."""
    if isinstance(priority, bool) or not isinstance(priority, int) or not 0 <= priority <= HIGHEST_PRIORITY:
        raise Invalid(
            f"priority must be a whole number from 0, which is the default, to {HIGHEST_PRIORITY}, the most urgent",
            metadata={"field": "priority"},
        )


def _invalid(message: str) -> Invalid:
    return Invalid(message, metadata={"field": "tags"})
