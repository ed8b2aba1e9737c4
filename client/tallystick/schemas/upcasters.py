"""Upcasters, which convert values to the next version of a schema, and chains of them.

- An upcaster gets a copy of the value, which it may modify. Its result must be JSON.
- A gap in a chain is an error: when the chain is created, or when a value needs the missing upcaster.
- Version 0 is a value written before the first schema. It is treated as version 1, unless an upcaster starts at 0.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from msgspec import Struct

from tallystick._model.json import JSON, JSONLike, decode, encode
from tallystick._model.schemas import Subject
from tallystick.errors import Invalid

type Upcast = Callable[..., JSONLike]
"""A function that gets a copy of a value and returns it in the next version."""

BEFORE_SCHEMAS: Final = 0
"""Version of values that were written without a schema."""


@dataclass(frozen=True, slots=True)
class Upcaster:
    """Converts values of a subject from one version to the next. Created by `upcaster` and `unchanged`.

    Attributes:
        upcast: the conversion; None if values are valid in the next version without changes.
    """

    subject: Subject
    from_version: int
    upcast: Upcast | None

    def __post_init__(self) -> None:
        if self.from_version < BEFORE_SCHEMAS:
            raise Invalid("versions start at 1; 0 is a state without a version", metadata={"field": "from_version"})

    def __call__(self, value: JSONLike) -> JSON:
        """Return the value in the next version, without modifying the given one.

        Raises:
            Invalid: the function returned None for another value, or its result is not JSON.
        """
        copied = decode(encode(value))
        if self.upcast is None:
            return copied
        result = self.upcast(copied)
        if result is None and value is not None:
            name = getattr(self.upcast, "__qualname__", str(self.upcast))
            raise Invalid(
                f"the upcaster {name} of {self.subject} from version {self.from_version} returned None instead of the "
                "changed value: end the function with `return`"
            )
        return decode(encode(result))


def upcaster(subject: str | Subject, *, from_version: int) -> Callable[[Upcast], Upcaster]:
    """Create an upcaster from a function, for `tallystick.connect(schemas=[...])`.

    Example:
        @upcaster("state of planner-", from_version=1)
        def tasks_by_id(state):
            state["tasks"] = {task["id"]: task for task in state["tasks"]}
            return state

    Args:
        subject: `state of PREFIX`, `state`, or `event KIND`.
        from_version: version of the function's argument; it returns version `from_version + 1`. The function must
            return the same value for the same argument, on every machine.

    Raises:
        Invalid: the subject or the version is not valid.
    """
    of = Subject.parse(subject)
    return lambda function: Upcaster(of, from_version, function)


def unchanged(subject: str | Subject, *, from_version: int) -> Upcaster:
    """Declare that values of this version are valid in the next one without changes.

    Raises:
        Invalid: the subject or the version is not valid.
    """
    return Upcaster(Subject.parse(subject), from_version, None)


class UpcasterChain(Struct, frozen=True):
    """The version of a subject that a program supports, and the upcasters from older versions."""

    subject: Subject
    version: int
    links: Mapping[int, Upcaster]

    @classmethod
    def of(cls, subject: Subject, upcasters: Iterable[Upcaster], version: int = 0) -> UpcasterChain:
        """Create the chain from the upcasters of one subject.

        Args:
            version: the supported version; 0: the one that the last upcaster returns.

        Raises:
            Invalid: two upcasters start at the same version, one is missing, or one goes past the supported version.
        """
        links: dict[int, Upcaster] = {}
        for each in upcasters:
            if each.from_version in links:
                raise _broken(subject, each.from_version, "two upcasters start at")
            links[each.from_version] = each
        newest = version or max(links, default=0) + 1
        for wanted in range(min(links, default=newest), newest):
            if wanted not in links:
                raise _broken(subject, wanted, "no upcaster starts at")
        if max(links, default=0) >= newest:
            raise _broken(subject, newest, "an upcaster goes past")
        return cls(subject, newest, links)

    def bring(self, value: JSON, from_version: int, to_version: int | None = None) -> JSON:
        """Convert a value to the supported version, or to an earlier one.

        Raises:
            Invalid: an upcaster is missing, or returned a value that is not JSON.
        """
        for link in self._way(from_version, to_version):
            try:
                value = link(value)
            except Exception as error:
                error.add_note(f"the upcaster of {self.subject} from version {link.from_version}")
                raise
        return value

    def is_unchanged(self, from_version: int, to_version: int | None = None) -> bool:
        """Return whether values of a version need no conversion.

        Raises:
            Invalid: an upcaster is missing.
        """
        return all(link.upcast is None for link in self._way(from_version, to_version))

    def _way(self, from_version: int, to_version: int | None) -> list[Upcaster]:
        end = self.version if to_version is None else to_version
        way: list[Upcaster] = []
        for version in range(from_version, end):
            link = self.links.get(version)
            if link is None and version != BEFORE_SCHEMAS:
                raise _broken(self.subject, version, "no upcaster starts at")
            if link is not None:
                way.append(link)
        return way


def _broken(subject: Subject, version: int, what: str) -> Invalid:
    return Invalid(
        f"{what} version {version} of {subject}", metadata={"subject": str(subject), "version": str(version)}
    )
