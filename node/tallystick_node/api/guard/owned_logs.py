"""Rights to the logs and leases that the client keeps for an agent under reserved names: questions and pauses.

| call | right to the owner |
|---|---|
| read or watch a question | `read` or `answer` |
| ask: the first entry of its log | `write` |
| answer: the second entry | `answer` |
| withdraw: delete its log | `write` or `delete` |
| acquire, renew or release a lease of a pause | `write` |
| describe or watch such a lease | `read` or `write` |

Any other write is for administrators, since it could store or change an answer.

A name has only a digest of its owner, so the request names the owner, and the digest proves it. A request of an older
client does not: it needs a grant that has the owner's full name, or one for all agents. Nothing stored is looked at, so
a refusal does not reveal which questions exist.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from tallystick._model.names import QUESTIONS
from tallystick._model.question_names import questions_prefix
from tallystick.errors import Invalid
from tallystick.v1 import common_pb2, lease_pb2, state_pb2, team_pb2
from tallystick_node.access.needs import Need, Reach
from tallystick_node.access.owned_names import OWNED, owned_prefix, pauses_prefix, prefixes_of_names
from tallystick_node.access.permissions import Permissions
from tallystick_node.access.rules import Right
from tallystick_node.core import limits
from tallystick_node.core.json_values import parse_json
from tallystick_node.core.types import MAIN

RESERVED: Final = "t"
"""Start of the names and prefixes that `need_for` is asked about: a prefix this short includes the questions."""

_ADMIN: Final = Need.in_cluster(Right.ADMIN)
_LAST_UNIX_MS: Final = 253_402_300_799_999
"""The end of the year 9999, after which Python has no dates."""
_LEASING: Final = (lease_pb2.AcquireLeaseRequest, lease_pb2.RenewLeaseRequest, lease_pb2.ReleaseLeaseRequest)
_DELETING: Final = (
    state_pb2.DeleteAgentRequest,
    team_pb2.AgentDeletion,
    team_pb2.DeleteTeamRequest,
    team_pb2.TransactAndDeleteRequest,
)


class _OfNamedOwner(Need):
    """A right to the owner of the reserved prefix in `name`, by a grant that has the owner's full name."""

    __slots__ = ()

    def is_met(self, permissions: Permissions) -> bool:
        return self.name in prefixes_of_names(permissions.in_namespace(self.right, self.namespace).agents)


def need_for(need: Need, request: Any) -> Need:
    """Return the need of a request, or of a part of one, that may name a reserved agent or prefix."""
    if need.name.startswith(QUESTIONS):
        found = _for_question(need, request)
    elif need.name.startswith(OWNED):
        found = _for_pause(need, request)
    elif need.reach is Reach.PREFIX and need.right is Right.WRITE and QUESTIONS.startswith(need.name):
        found = need._replace(name="")  # a fork or checkpoint of this team has the questions of all agents
    else:
        return need
    return found._replace(namespace=need.namespace, asked_as=need.pattern)


def _for_question(need: Need, request: Any) -> Need:
    prefix = owned_prefix(need.name)
    owner = next((each.agent for each in _owners(request) if questions_prefix(each.agent) == prefix), "")
    if need.right is Right.READ:
        return _to_owner(need, owner, Right.READ, Right.ANSWER)
    if need.right is Right.DELETE and isinstance(request, _DELETING):
        return _to_owner(need, owner, Right.WRITE, Right.DELETE)
    if need.right is not Right.WRITE:
        return _to_owner(need, owner, need.right)
    if _entry(request, "/answer", after_seq=1) is not None:
        return _to_owner(need, owner, Right.ANSWER)
    asker = _asker(need.name, _entry(request, "/question", after_seq=0))
    return _to_owner(need, asker, Right.WRITE) if asker else _ADMIN


def _for_pause(need: Need, request: Any) -> Need:
    prefix = owned_prefix(need.name)
    owner = next((each.agent for each in _owners(request) if pauses_prefix(each.agent, each.branch) == prefix), "")
    if need.right is Right.READ:
        return _to_owner(need, owner, Right.READ, Right.WRITE)
    if need.right is Right.WRITE and not isinstance(request, _LEASING):
        return _ADMIN
    return _to_owner(need, owner, need.right)


def _to_owner(need: Need, owner: str, *rights: Right) -> Need:
    """Return the need for any of these rights to the owner, whose name is empty if the request does not have it."""
    first, *others = [
        Need(right, need.namespace, owner, reach=Reach.NAME if owner else Reach.PREFIX) for right in rights
    ]
    if not owner:
        others += [_OfNamedOwner(right, need.namespace, owned_prefix(need.name)) for right in rights]
    return first._replace(instead=tuple(others))


def _owners(request: Any) -> Iterable[common_pb2.Owner]:
    """Return the owners that a request claims."""
    if isinstance(request, team_pb2.TransactAndDeleteRequest):
        return request.owners[: len(request.prefixes)] if len(request.prefixes) <= limits.DELETED_PREFIXES else ()
    ref = getattr(request, "agent", None)
    owner = getattr(ref if isinstance(ref, common_pb2.AgentRef) else request, "owner", None)
    return () if owner is None else (owner,)


def _entry(request: Any, path: str, *, after_seq: int) -> bytes | None:
    """Return the value of an append that only sets this path, and only at this end of the log. Else return None."""
    if not isinstance(request, state_pb2.AppendRequest | team_pb2.TransactionPart):
        return None
    if isinstance(request, state_pb2.AppendRequest) and request.HasField("checkpoint"):
        return None
    if not request.HasField("expected_seq") or request.expected_seq != after_seq:
        return None
    if request.agent.branch not in ("", MAIN) or len(request.mutations) != 1:
        return None
    (mutation,) = request.mutations
    if mutation.kind not in ("", "state") or len(mutation.operations) != 1:
        return None
    (operation,) = mutation.operations
    return operation.value if (operation.kind, operation.path) == (state_pb2.OPERATION_KIND_SET, path) else None


def _asker(name: str, value: bytes | None) -> str:
    """Return the agent of a question that belongs under this name, else "".

    Its fields are checked, since one that clients cannot read would end their listing of all questions.
    """
    try:
        question = None if value is None else parse_json(value)
    except Invalid:
        return ""
    match question:
        case {"id": str(id_), "agent": str(agent), "branch": str(), "run": str(), "value": _, "asked_unix_ms": int(ms)}:
            return agent if name == questions_prefix(agent) + id_ and 0 <= ms <= _LAST_UNIX_MS else ""
        case _:
            return ""
