"""Finds the questions that have had an id. The log of a question is deleted when it ends, and deletions are kept."""
# ruff: noqa: S608 - the statements are made of constants

from __future__ import annotations

from typing import Final

from tallystick._model.digests import DIGEST_CHARS
from tallystick._model.names import QUESTIONS
from tallystick_node.storage.sqlite import SqliteConnection

_FOUND: Final = 1000
"""Each search stops after this many questions."""

_ID_AT: Final = len(QUESTIONS) + DIGEST_CHARS + 1
_ID: Final = f"substr(agent, {_ID_AT + 1})"
_IS_QUESTION: Final = f"substr(agent, 1, {len(QUESTIONS)}) = '{QUESTIONS}'"

ENDED_QUESTIONS_INDEX: Final = (
    f"CREATE INDEX ended_questions ON deletions (namespace, {_ID}, agent) WHERE {_IS_QUESTION}"
)


def ended_questions(sql: SqliteConnection, namespace: str, name: str) -> tuple[int, list[str]]:
    """Return how often the log of a question was deleted, and the deleted logs of other agents with the same id."""
    query = (
        f"SELECT agent FROM deletions INDEXED BY ended_questions WHERE {_IS_QUESTION} AND namespace = ? AND {_ID} = ?"
    )
    own, others = (
        sql.rows(f"{query} AND agent {compared} ? LIMIT ?", (namespace, name[_ID_AT:], name, _FOUND))
        for compared in ("=", "!=")
    )
    return len(own), [other for (other,) in others]
