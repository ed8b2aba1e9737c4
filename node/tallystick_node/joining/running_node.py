"""The part of a running node: answer empty nodes, accept them while leading, and become a voter."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import Callable
from typing import Final

from tallystick._generated.peer_pb2 import JoinReply, JoinRequest, MemberChange
from tallystick.errors import TallystickError
from tallystick_node.config.parsers import read_endpoint, read_node_id
from tallystick_node.config.values import NodeConfig
from tallystick_node.consensus.members import Member
from tallystick_node.consensus.replica import Replica
from tallystick_node.consensus.runner import Runner
from tallystick_node.joining.empty_node import Start
from tallystick_node.peers.identity import PeerIdentity
from tallystick_node.peers.limits import JOIN_CALL_S, JOIN_RETRY_S, JOIN_TURN_S
from tallystick_node.peers.member_logs import MemberLogs
from tallystick_node.services.applier import Outcomes
from tallystick_node.services.replicated_log import Consistency, ReadOptions, ReplicatedLog

log = logging.getLogger(__name__)

_ID_CHARS: Final = 100


class AutoJoin:
    """Makes the changes of `tallystick member add`, `replace` and `promote`. It never removes a member."""

    def __init__(
        self,
        start: Start,
        replica: Replica[Outcomes],
        runner: Runner[Outcomes],
        replicated: ReplicatedLog,
        logs: MemberLogs,
        clock: Callable[[], float],
        config: NodeConfig,
    ) -> None:
        self._config = config
        self._listed = {each.node_id: each for each in config.members} if config.auto_join_listed_only else None
        """The only nodes that may be added, or None if any may."""
        self._refused_id = ""
        self._start = start
        self._replica = replica
        self._runner = runner
        self._replicated = replicated
        self._logs = logs
        self._clock = clock
        self._data_id = logs.data_id(replica.node_id)
        self._accepting = asyncio.Lock()
        self._last_id, self._last_s = "", -math.inf
        """The node that was accepted last, and when."""

    @property
    def is_voter(self) -> bool:
        """Whether this node is a voter by a committed entry."""
        return self._replica.decided_members.is_voter(self._replica.node_id)

    async def answer(self, caller: PeerIdentity, request: JoinRequest) -> JoinReply:
        """Answer a node that has an empty data folder."""
        replica = self._replica
        has_cluster = self._start.joins or replica.log_end[0] > 0
        is_founder = caller.data_id in self._start.founders and replica.members.is_voter(caller.node_id)
        self._logs.check(caller)  # records that its former folder is lost
        is_unlisted = self._is_unlisted(caller.node_id)
        return JoinReply(
            node_id=replica.node_id,
            data_id=self._data_id,
            has_cluster=has_cluster,
            has_leader=replica.has_leader,
            members=replica.members.to_proto() if has_cluster else None,
            is_founder=is_founder,
            is_learner=not (is_founder or is_unlisted) and await self._accept(caller.node_id, request),
            is_unlisted=is_unlisted,
        )

    def _is_unlisted(self, node_id: str) -> bool:
        """Return whether a node must not join. One that an operator has added may come back."""
        if self._listed is None or node_id in self._listed or self._replica.members.get(node_id) is not None:
            return False
        if node_id != self._refused_id:
            self._refused_id = node_id
            extra = {"event": "unlisted_node_refused", "peer_id": node_id[:_ID_CHARS]}
            log.warning("refused a node that asks to join, since it is not in `members`", extra=extra)
        return True

    async def _accept(self, node_id: str, request: JoinRequest) -> bool:
        """Make a node a learner if this one leads. Return whether that is committed."""
        if self._accepting.locked() or not self._may_accept(node_id):
            return False
        is_member = self._replica.members.get(node_id) is not None
        kind = MemberChange.KIND_REPLACE if is_member else MemberChange.KIND_ADD
        at = (self._listed or {}).get(node_id, request)  # the data goes to the listed address, whoever asks
        try:
            member = Member(read_node_id(node_id), read_endpoint(at.client_endpoint), read_endpoint(at.peer_endpoint))
            async with self._accepting:
                await self._catch_up()  # a leader that has just lost its majority must not change its members
                self._last_id, self._last_s = node_id, self._clock()
                await self._runner.change_members(kind, member, JOIN_CALL_S)
        except (TallystickError, ValueError) as error:
            extra = {"event": "learner_not_accepted", "peer_id": node_id, "why": str(error)}
            log.warning("could not make an empty node a learner; it asks again", extra=extra)
            return False
        log.info("made an empty node a learner", extra={"event": "learner_accepted", "peer_id": node_id})
        return True

    def _may_accept(self, node_id: str) -> bool:
        """Whether it is this node's turn. A second process with the id of a connected member never gets one."""
        status = self._replica.status()
        if not status.is_leader or node_id in status.connected:
            return False
        last = status.members.get(self._last_id)
        if last is None or last.node_id == node_id or not last.is_learner:
            return True
        return last.node_id not in status.connected and self._clock() > self._last_s + JOIN_TURN_S

    async def run(self) -> None:
        """Ask for promotion whenever this node is a learner that has caught up, until cancelled."""
        if self._config.tls is None and self._listed is None:
            log.warning(
                "this node has auto_join without TLS, so any node that reaches peer_address can become a voter and "
                "get all data. Set auto_join_listed_only, or use TLS",
                extra={"event": "auto_join_open"},
            )
        while True:
            await asyncio.sleep(JOIN_RETRY_S)
            me = self._replica.members.get(self._replica.node_id)
            if me is None or not me.is_learner or me.replaced_data_id == self._data_id:
                continue
            with contextlib.suppress(TallystickError):  # no leader, or not caught up yet
                await self._catch_up()
                await self._runner.change_members(MemberChange.KIND_PROMOTE, me, JOIN_CALL_S)
                log.info("this node has caught up and is a voter", extra={"event": "promoted"})

    async def _catch_up(self) -> None:
        """Wait until a majority has confirmed the leader, and this node has applied all that is committed."""
        await self._replicated.ready(ReadOptions(Consistency.LINEARIZABLE, 0, JOIN_CALL_S))
