"""Keep a node with an empty data folder out of consensus until it is safe to take part.

The folder may be new, or its data may be lost. Two such nodes of three must not elect one of themselves. So the node
asks the others, again and again, until one of these holds:

- Every listed member answers and is empty too, or one of them found that. The node starts as a voter.
- A leader has made it a learner. It starts as a node that joins, also after a restart.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import Mapping
from functools import partial
from typing import NamedTuple

import grpc

from tallystick._generated.peer_pb2 import JoinReply, JoinRequest
from tallystick_node.config.values import NodeConfig
from tallystick_node.host.interface import Host
from tallystick_node.joining.calls import ask_to_join, serve_join
from tallystick_node.peers.admission import PeerAdmission
from tallystick_node.peers.grpc_setup import LINK_METHOD, PEER_SERVICE, SERVER_OPTIONS, configured_credentials, listen
from tallystick_node.peers.identity import LocalNode, PeerEncryption, PeerIdentity
from tallystick_node.peers.limits import FORM_AFTER_S, JOIN_RETRY_S
from tallystick_node.peers.refusals import PeerRefusedError
from tallystick_node.storage.identity import Identity
from tallystick_node.storage.replaced_folder import UNKNOWN_DATA_ID, mark_replaced

log = logging.getLogger(__name__)


class StoppedWaitingError(Exception):
    """The node was asked to stop before it had a cluster."""


class Start(NamedTuple):
    """The way in which a node starts.

    Attributes:
        joins: it is no member until its log says so.
        founders: data ids of the other empty folders with which it forms the cluster.
    """

    joins: bool
    founders: frozenset[str] = frozenset()


class EmptyNode:
    """Answers on the port for nodes, and asks the other nodes."""

    def __init__(self, config: NodeConfig, host: Host, identity: Identity) -> None:
        self._config = config
        self._host = host
        # With a key, an empty folder is encrypted at once.
        encryption = PeerEncryption.of(config, is_encrypted=config.encryption_key is not None)
        self._local = LocalNode(
            config.cluster_id,
            config.node_id,
            identity.incarnation,
            identity.data_id,
            encryption=encryption,
        )
        self._credentials = configured_credentials(config.tls)
        self._admission = PeerAdmission(self._local, (), require_certificate=config.tls is not None)
        self._listed = {member.node_id: member.peer_endpoint for member in config.members}
        self._reported: dict[str, str] = {}
        self._caller_with_data = ""
        self._form_at_s = host.clock() + FORM_AFTER_S
        self._logged: object = None

    async def wait(self, stopping: asyncio.Event) -> Start:
        """Return once the node may start. Raises StoppedWaitingError once `stopping` is set."""
        server = self._make_server()
        await server.start()
        try:
            while not stopping.is_set():
                start = await self._ask_all()
                if start is not None:
                    return start
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(stopping.wait(), JOIN_RETRY_S)
        finally:
            await server.stop(None)
        raise StoppedWaitingError

    async def _ask_all(self) -> Start | None:
        config = self._config
        endpoints = self._reported | self._listed
        del endpoints[config.node_id]
        request = JoinRequest(client_endpoint=config.advertise_client, peer_endpoint=config.advertise_peer)
        ask = partial(ask_to_join, self._host, self._local, self._credentials, request)
        answers = dict(
            zip(endpoints, await asyncio.gather(*map(ask, endpoints, endpoints.values(), strict=False)), strict=True)
        )
        replies = [answer for answer in answers.values() if isinstance(answer, JoinReply)]
        failures = {peer_id: answer for peer_id, answer in answers.items() if isinstance(answer, str)}
        # The leader may be a member that was added later, and is not listed.
        self._reported = {each.node_id: each.peer_endpoint for reply in replies for each in reply.members.members}

        if any(reply.is_learner for reply in replies):
            mark_replaced(self._host.files, config.data_folder, UNKNOWN_DATA_ID)
            log.info("joining the cluster as a learner", extra={"event": "cluster_joined"})
            return Start(joins=True)
        are_all_empty = not failures and not any(reply.has_cluster for reply in replies)
        may_form = are_all_empty and self._host.clock() >= self._form_at_s
        if not config.join and (may_form or any(reply.is_founder for reply in replies)):
            log.info("forming a new cluster, since all members are empty", extra={"event": "cluster_formed"})
            return Start(joins=False, founders=frozenset(reply.data_id for reply in replies if may_form))
        self._log_reason(replies, failures)
        return None

    def _log_reason(self, replies: list[JoinReply], failures: Mapping[str, str]) -> None:
        """Log why the node waits, each time that this changes."""
        with_data = [reply.node_id for reply in replies if reply.has_cluster]
        if not with_data and self._caller_with_data:
            with_data = [self._caller_with_data]
        has_leader = any(reply.has_leader for reply in replies)
        is_unlisted = any(reply.is_unlisted for reply in replies)
        reason = (with_data, has_leader, failures, is_unlisted)
        if reason == self._logged:
            return
        self._logged = reason
        if is_unlisted:
            log.error(
                "the cluster has auto_join_listed_only, and this node is not in its `members`. Check node_id, or add "
                "the node with `tallystick member add`",
                extra={"event": "not_listed"},
            )
        elif with_data and not has_leader:
            log.error(
                "this node is empty, and the nodes with data have no leader. Start the missing nodes; if a majority "
                "has lost its data, run `tallystick restore` with a backup or the folder of a node with data",
                extra={"event": "no_majority_with_data", "with_data": with_data, "unreachable": failures},
            )
        else:
            log.info(
                "this node is empty, and waits until all members answer or a leader accepts it. If they are lost, "
                "run `tallystick restore`",
                extra={"event": "waiting_for_members", "with_data": with_data, "unreachable": failures},
            )

    def _make_server(self) -> grpc.aio.Server:
        server = self._host.make_server(SERVER_OPTIONS)
        serve_join(server, self._admission, self._answer)
        link = grpc.stream_stream_rpc_method_handler(self._refuse_link)
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(PEER_SERVICE, {LINK_METHOD: link}),))
        if self._config.peer_address is not None:
            listen(server, self._config.peer_address, self._credentials)
        return server

    async def _answer(self, _caller: PeerIdentity, _request: JoinRequest) -> JoinReply:
        return JoinReply(node_id=self._local.node_id, data_id=self._local.data_id, has_cluster=self._config.join)

    async def _refuse_link(self, _frames: object, context: grpc.aio.ServicerContext[bytes, bytes]) -> None:
        """Notice members with data that are not listed: they call this node, though it does not know them."""
        caller = self._admission.check(context, members_only=False)
        if not isinstance(caller, PeerRefusedError) and caller.log_end is not None and caller.log_end[0] > 0:
            self._caller_with_data, self._form_at_s = caller.node_id, math.inf
        await context.abort(grpc.StatusCode.UNAVAILABLE, "This node has an empty data folder, and waits to join.")
