"""The names of the agents that hold sessions.

PROJECT/sessions/SESSION                    id and summary; small, so that a listing reads no transcript
PROJECT/transcripts/SESSION/main            the entries as events; the state has the digests of their uuids
PROJECT/transcripts/SESSION/sub/SUBPATH     the same for a subagent, and its subpath
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from claude_agent_sdk import SessionKey, SessionListSubkeysKey

from tallystick._model.names import NAME_CHARS, quote
from tallystick.errors import Invalid, Reason

_PROJECT_CHARS: Final = 64
_SESSION_CHARS: Final = 40
_SUBPATH_CHARS: Final = 46
PREFIX_CHARS: Final = NAME_CHARS - _PROJECT_CHARS - _SESSION_CHARS - _SUBPATH_CHARS - len("/transcripts//sub/")


@dataclass(frozen=True, slots=True)
class Names:
    """The names below one prefix.

    Raises:
        Invalid: the prefix is too long.
    """

    prefix: str

    def __post_init__(self) -> None:
        if len(self.prefix) > PREFIX_CHARS:
            raise Invalid(
                f"the prefix has {len(self.prefix)} characters; the limit is {PREFIX_CHARS}",
                reason=Reason.INVALID_NAME,
                metadata={"field": "prefix"},
            )

    def sessions(self, project_key: str) -> str:
        """Return the prefix of a project's summaries."""
        return f"{self._project(project_key)}/sessions/"

    def session(self, key: SessionKey) -> str:
        """Return the name of a session's summary."""
        return self.sessions(key["project_key"]) + _session(key)

    def transcripts(self, key: SessionListSubkeysKey) -> str:
        """Return the prefix of all transcripts of a session."""
        return f"{self._project(key['project_key'])}/transcripts/{_session(key)}/"

    def subagents(self, key: SessionListSubkeysKey) -> str:
        """Return the prefix of the transcripts of a session's subagents."""
        return self.transcripts(key) + "sub/"

    def transcript(self, key: SessionKey) -> str:
        """Return the name of a transcript.

        Raises:
            Invalid: the subpath is empty.
        """
        subpath = key.get("subpath")
        if subpath is None:
            return self.transcripts(key) + "main"
        if not subpath:
            raise Invalid("the subpath is empty: leave it out for the main transcript", metadata={"field": "subpath"})
        return self.subagents(key) + quote(subpath, max_chars=_SUBPATH_CHARS)

    def _project(self, project_key: str) -> str:
        return self.prefix + quote(project_key, max_chars=_PROJECT_CHARS)


def _session(key: SessionListSubkeysKey) -> str:
    return quote(key["session_id"], max_chars=_SESSION_CHARS)
