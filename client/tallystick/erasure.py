"""The result of `Agent.erase`, and the wait for the nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from tallystick._connection.calls import AttemptError, Calls
from tallystick._connection.endpoint import Endpoint, parse_address
from tallystick._model import convert
from tallystick._model.log import Revision
from tallystick.errors import Invalid, Reason
from tallystick.v1 import common_pb2
from tallystick.v1.erasure_pb2 import EraseAgentResponse, GetErasureRequest, GetErasureResponse

_POLL_S: Final = 0.2
_ANSWER_S: Final = 10.0
"""Time for one answer, for which a node looks into its archives."""


@dataclass(frozen=True, slots=True)
class Leftover:
    """A file or folder that may have an erased agent's data, and that no node removes.

    Attributes:
        kind: "archive", "unchecked_archive" (the node could not list it), "damaged_database" or "replaced_folder".
        location: a path on the machine of the node, or an s3:// URL.
    """

    node_id: str
    kind: str
    location: str


@dataclass(frozen=True, slots=True)
class Erasure:
    """How far the erasure of an agent has come.

    Attributes:
        revision: at which the agent was gone from the replicated state.
        finished: the nodes whose database and journal have nothing of it any more.
        unfinished: the reason for each other member. It finishes by itself when it runs.
        leftovers: files that the finished nodes know of; remove them yourself.
        team_checkpoints: these stay with their metadata, since they have other agents too.
        unreferenced_payloads: number of payloads in the namespace that belong to no agent. They stay for the grace
            time; the agent may have stored some.
        written: other agents that its workflows have written to, such as children, receivers of messages and the
            conversations of frameworks; the first 1,000. Erase them too, or name them in `keep`, and erase again.
    """

    revision: Revision
    finished: tuple[str, ...]
    unfinished: Mapping[str, str]
    leftovers: tuple[Leftover, ...]
    team_checkpoints: tuple[str, ...]
    unreferenced_payloads: int
    written: tuple[str, ...]

    @property
    def is_complete(self) -> bool:
        """Whether all members have finished, and `leftovers` and `written` are empty. Backups are not covered."""
        return not (self.unfinished or self.leftovers or self.written)


class ErasureWait:
    """Asks all members about a committed erasure."""

    def __init__(self, calls: Calls, agent: common_pb2.AgentRef, erased: EraseAgentResponse) -> None:
        self._calls = calls
        self._erased = erased
        self._request = GetErasureRequest(agent=agent, number=erased.number)
        self._unfinished = dict.fromkeys(sorted(erased.members), "it does not answer")
        self._finished: dict[str, GetErasureResponse] = {}

    async def result(self, wait_s: float) -> Erasure:
        """Return once all members have finished, or after `wait_s` and one answer of each."""
        ends_s = self._calls.runtime.clock() + wait_s
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(self._poll(endpoint, ends_s)) for endpoint in self._endpoints()]
            while self._unfinished and (running := [task for task in tasks if not task.done()]):
                await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
            for task in tasks:
                task.cancel()
        finished = sorted(self._finished.items())
        return Erasure(
            convert.revision(self._erased.revision),
            tuple([node_id for node_id, _ in finished]),
            self._unfinished,
            tuple([Leftover(node_id, each.kind, each.location) for node_id, of in finished for each in of.leftovers]),
            tuple(self._erased.team_checkpoints),
            self._erased.unreferenced_payloads,
            tuple(self._erased.written),
        )

    def _endpoints(self) -> list[Endpoint]:
        """Return the given endpoints, which may be load balancers, and those of the members."""
        endpoints = self._calls.endpoints
        if self._calls.token is None and len(self._erased.members) > 1:  # members name their ports for certificates
            for _, address in sorted(self._erased.members.items()):
                with suppress(Invalid):
                    endpoints.get(parse_address(address))
        return endpoints.all()

    async def _poll(self, endpoint: Endpoint, ends_s: float) -> None:
        while True:
            await self._ask(endpoint)
            if not self._unfinished or self._calls.closed or self._calls.runtime.clock() >= ends_s:
                return
            await asyncio.sleep(_POLL_S)

    async def _ask(self, endpoint: Endpoint) -> None:
        try:
            answer = await self._calls.once(
                endpoint, lambda node: node.erasures.GetErasure, self._request, timeout_s=_ANSWER_S, writes=False
            )
        except AttemptError as attempt:
            if attempt.failure.error.reason is Reason.UNAUTHENTICATED:
                self._calls.failed(endpoint, attempt.failure)
            return
        erased, node_id = self._erased, answer.header.node_id
        is_own = (answer.cluster_id, answer.header.revision.group) == (erased.cluster_id, erased.revision.group)
        if not is_own or node_id not in self._unfinished:
            return
        if answer.waits:
            self._unfinished[node_id] = answer.waits
        else:
            del self._unfinished[node_id]
            self._finished[node_id] = answer
