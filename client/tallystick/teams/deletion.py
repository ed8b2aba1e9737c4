"""Deletion of the agents with a name prefix, and what a client does after it has deleted several agents."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import aclosing, suppress
from typing import Final

from tallystick._client_state.calls import ClientCalls
from tallystick._cluster.listings import list_agents
from tallystick._model.log import Consistency
from tallystick._model.names import QUESTIONS
from tallystick._model.owned_names import owner_of, prefix_of_questions
from tallystick.errors import TallystickError
from tallystick.v1 import team_pb2

_LISTED_SINGLY: Final = 4
"""Up to this number of agents, the questions of each are listed. For more, those of the namespace are listed once."""


async def delete_team(calls: ClientCalls, request: team_pb2.DeleteTeamRequest, timeout_s: float | None) -> int:
    """Delete the agents of a request, one batch after the other, and return their number.

    It ends even while agents are created, since each batch begins after the last name of the previous one.
    """
    count = 0
    while True:
        answer = await calls.write(
            lambda node: node.teams.DeleteTeam, request, key=request.idempotency_key, timeout_s=timeout_s
        )
        calls.session.saw(answer.revision)
        await forget_deleted(calls, request.namespace, answer.deleted, request.actor, timeout_s)
        count += len(answer.deleted)
        if not answer.more:
            return count
        request.after = answer.deleted[-1]


async def forget_deleted(
    calls: ClientCalls, namespace: str, names: Sequence[str], actor: str, timeout_s: float | None
) -> None:
    """Drop what the client knows of deleted agents, and withdraw their questions."""
    for name in names:
        calls.versions.forget(name)
        calls.observing.remove_log(name)
    prefixes = {prefix_of_questions(name) for name in names if not name.startswith(QUESTIONS)}
    with suppress(TallystickError):  # the deletion has succeeded
        for prefix in await _with_questions(calls, namespace, prefixes, timeout_s):
            request = team_pb2.DeleteTeamRequest(
                namespace=namespace, prefix=prefix, idempotency_key=calls.key(None), actor=actor, owner=owner_of(prefix)
            )
            await delete_team(calls, request, timeout_s)


async def _with_questions(calls: ClientCalls, namespace: str, prefixes: set[str], timeout_s: float | None) -> list[str]:
    """Return those of the agents' prefixes of questions that have a question."""
    found: set[str] = set()
    for listed in sorted(prefixes) if len(prefixes) <= _LISTED_SINGLY else [QUESTIONS]:
        async with aclosing(list_agents(calls, namespace, listed, Consistency.LINEARIZABLE, timeout_s)) as questions:
            async for question in questions:
                digest = question.name.removeprefix(QUESTIONS).partition("/")[0]
                found.add(f"{QUESTIONS}{digest}/")
    return sorted(prefix for prefix in prefixes if prefix in found)
