"""The names that the roots of a context may have."""

from typing import Final

from tallystick.errors import Invalid, Reason

ROOT_NAME_CHARS: Final = 128
"""Maximum length of a root name, in characters."""
RESERVED: Final = "tallystick"
"""Root that stores the kinds. Root names of programs can't start with it."""


def check_root_name(name: str) -> None:
    """Raise `Invalid` (`INVALID_NAME`) unless the name can be used for a root."""
    problem = ""
    if not isinstance(name, str) or not 1 <= len(name) <= ROOT_NAME_CHARS:
        problem = f"1 to {ROOT_NAME_CHARS} characters"
    elif name.startswith(RESERVED):
        problem = f"names that begin with {RESERVED!r} are reserved"
    elif any("\ud800" <= character <= "\udfff" for character in name):
        problem = "a lone surrogate is not valid text"
    if problem:
        raise Invalid(f"not a valid root name: {name!r:.80}: {problem}", reason=Reason.INVALID_NAME)
