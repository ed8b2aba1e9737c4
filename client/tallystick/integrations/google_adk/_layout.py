"""The agents that hold sessions, and their states.

    PREFIX apps/APP                            {"state": entries}
    PREFIX users/APP/USER                      {"state": entries}
    PREFIX sessions/APP/USER/SESSION           a `Head`
    PREFIX events/APP/USER/SESSION/LIFE/PAGE   {"events": [[index in the page, packed event], ...]}

Events are in states, since retention removes mutations, and in pages, since a state has at most 16 MiB. An entry is a
packed `[key, value]` under the quoted key, since a key may be too long for a JSON Pointer.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, NotRequired, TypedDict

import orjson

from tallystick._model.json import JSON
from tallystick._model.names import quote
from tallystick.errors import Invalid

PREFIX_CHARS: Final = 40
PAGE_BYTES: Final = 2 * 1024 * 1024
"""A page takes no further events once it has this size."""

# With the longest prefix, the name of a page has at most 200 characters.
_APP_CHARS: Final = 40
_ID_CHARS: Final = 48
_MARKER: Final = "tallystick:"


class SessionKey(NamedTuple):
    """The ids of a session."""

    app_name: str
    user_id: str
    session_id: str


class Page(TypedDict):
    """A page of events, as its session lists it. `newest` is their highest timestamp."""

    events: int
    size_bytes: int
    newest: float


class Head(TypedDict):
    """A session without its events.

    Attributes:
        ids: the packed user id and session id, since names may be cut.
        life: random; keeps the pages of a session apart from those of a deleted one with the same ids.
        write: has one key, the random id of the last write.
        pages: by number, from "0".
    """

    ids: JSON
    life: str
    write: dict[str, bool]
    update_time: float
    last_event_id: NotRequired[JSON]
    pages: dict[str, Page]
    state: NotRequired[dict[str, JSON]]


class Version(NamedTuple):
    """All that an append must know about a stored session. Session objects carry it, so appends read nothing."""

    seq: int
    life: str
    write: str
    page_number: int = 0
    page_events: int = 0
    page_bytes: int = 0
    page_newest: float = 0.0

    @classmethod
    def of(cls, head: Head, seq: int) -> Version:
        """Return the version of a session that was read at `seq`."""
        version = cls(seq, head["life"], next(iter(head["write"])))
        if not head["pages"]:
            return version
        number = len(head["pages"]) - 1
        page = head["pages"][str(number)]
        return cls(*version[:3], number, page["events"], page["size_bytes"], float(page["newest"]))

    @classmethod
    def parse(cls, marker: str | None) -> Version | None:
        """Return the version that has this `marker`; None for no marker, or that of another service."""
        if marker is not None and marker.startswith(_MARKER):
            with suppress(ValueError, TypeError):
                fields: list[Any] = orjson.loads(marker.removeprefix(_MARKER))
                return cls(*fields)
        return None

    @property
    def marker(self) -> str:
        """The version as text."""
        return _MARKER + orjson.dumps(list(self)).decode()


@dataclass(frozen=True, slots=True)
class Names:
    """The names of agents. Plural methods return prefixes."""

    prefix: str

    def __post_init__(self) -> None:
        if len(self.prefix) > PREFIX_CHARS:
            raise Invalid(f"the prefix has more than {PREFIX_CHARS} characters", metadata={"field": "prefix"})

    def app(self, app_name: str) -> str:
        return self._join("apps", app_name)

    def users(self, app_name: str) -> str:
        return self._join("users", app_name) + "/"

    def user(self, app_name: str, user_id: str) -> str:
        return self._join("users", app_name, user_id)

    def sessions(self, app_name: str, user_id: str | None) -> str:
        return self._join("sessions", app_name, *(() if user_id is None else (user_id,))) + "/"

    def session(self, key: SessionKey) -> str:
        return self._join("sessions", *key)

    def pages(self, key: SessionKey) -> str:
        return self._join("events", *key) + "/"

    def page(self, key: SessionKey, life: str, number: int) -> str:
        return f"{self.pages(key)}{life}/{number}"

    def _join(self, kind: str, app_name: str, *ids: str) -> str:
        quoted = [quote(app_name, max_chars=_APP_CHARS), *(quote(each, max_chars=_ID_CHARS) for each in ids)]
        return "/".join([self.prefix + kind, *quoted])
