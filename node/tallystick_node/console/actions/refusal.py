"""The console's own refusals, and input that it checks."""

from __future__ import annotations

from tallystick import JSON, Invalid, Refused
from tallystick.json_text import from_text


class NotSent(Refused):
    """The console refused an action. The message is complete, and is shown as it is."""


def parse(text: str) -> JSON:
    """Return the value of JSON that a person typed.

    Raises:
        NotSent: it is not JSON that can be stored.
    """
    try:
        return from_text(text)
    except Invalid as error:
        raise NotSent(f"This is {error.message}. Text needs double quotes.") from error
