"""What a run stores about each call beside its name and its outcome, as the cause of the call's entries."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON

OWN_ERROR: Final = "1"
STORED_ERROR: Final = "2"
"""The values of `Origin.in_handler`. A replay raises a stored error again, but may not meet one of the code itself."""

NO_SCOPE: Final = "none"
"""`Origin.outer` for a record that no code has to repeat."""

OTHER_ARGUMENTS: Final = "*"
"""Stands for the arguments of a call whose own digests don't fit into its record."""

_DIGEST_CHARS: Final = 12
_ARGUMENT_BYTES: Final = 360
"""A cause has 1 KiB, of which the digests of the single arguments may take this much."""


class Origin(msgspec.Struct, frozen=True):
    """Where a call came from. An empty field is not known, or does not apply.

    Attributes:
        module, run_module: the full names of the modules of the step's function and of the run's.
        outer: the digests of the names of the steps that it was made in, with commas between them.
        effect, given, tool_input: as in `Call`.
        identity: for a call of a framework's loop, `KEY/INPUT`: the digests of that loop's key and count, and of its
            input.
        classes, run_classes: the classes in the arguments of the step and of a plain run; see `lookalikes.py`.
        in_handler: `OWN_ERROR` or `STORED_ERROR` if it was made in an `except` or `finally` block.
        arguments: `Call.arguments` as text. Only the records of releases before 0.5.0 lack it.
    """

    module: str = ""
    run_module: str = ""
    outer: str = ""
    effect: str = ""
    identity: str = ""
    classes: str = ""
    run_classes: str = ""
    in_handler: str = ""
    given: str = ""
    tool_input: str = ""
    arguments: str = ""

    @property
    def scope_id(self) -> str:
        """The id of the innermost step around the call, or "" if the run's own code has made it."""
        return self.outer.rpartition(",")[2]

    @property
    def outer_ids(self) -> list[str]:
        return self.outer.split(",") if self.outer else []

    @property
    def cause(self) -> str:
        """The origin as the cause of an entry of the log."""
        fields = zip(_FIELDS, msgspec.structs.astuple(self), strict=True)
        return " ".join([f"{name}={value}" for name, value in fields if value])

    @classmethod
    def of(cls, cause: str | None) -> Origin:
        """Return the origin in a cause."""
        found = fields_in(cause or "")
        return cls(*(found.get(name, "") for name in _FIELDS))


_FIELDS: Final = Origin.__struct_fields__


def fields_in(cause: str) -> dict[str, str]:
    """Return all fields of a cause, including those that only earlier releases wrote."""
    return dict(word.partition("=")[::2] for word in cause.split())


def argument_digests(salt: str, arguments: Mapping[str, JSON]) -> dict[str, str]:
    """Return a digest of each argument. With the salt, equal values of two runs don't look alike."""
    digests, left_bytes = dict[str, str](), _ARGUMENT_BYTES
    for name, value in arguments.items():
        left_bytes -= len(name.encode()) + _DIGEST_CHARS + 2
        key = name if left_bytes >= 0 else OTHER_ARGUMENTS
        digests[key] = digest_of([digests.get(key, salt), value])[:_DIGEST_CHARS]
    return digests


def arguments_text(digests: Mapping[str, str]) -> str:
    """Return `Origin.arguments` for these digests. It is never empty."""
    return "-" + ",".join([f"{name}:{digest}" for name, digest in digests.items()])


def arguments_in(text: str) -> dict[str, str]:
    """Do the opposite."""
    return dict(each.partition(":")[::2] for each in text[1:].split(",") if each)
