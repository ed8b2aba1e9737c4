"""`tallystick status`: shows the status of each node."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import ssl
import sys
from collections.abc import Sequence
from typing import Final

import click
from msgspec import Struct
from rich.console import Console, ConsoleOptions, Group, RenderableType, RenderResult
from rich.live import Live
from rich.text import Text

import tallystick
from tallystick import ContextsStatus, EndpointStatus, NodeStatus, Reason, Role
from tallystick._common.encryption.pem import load_pem
from tallystick._common.printable import printable
from tallystick._connection.folder.files import folder_from
from tallystick.errors import REASONS, Unavailable
from tallystick_node.cli.connection import Connection, connection_options
from tallystick_node.cli.errors import NOBODY, CliError, ExitCode
from tallystick_node.cli.output import cell, console, size, table, write_json
from tallystick_node.config.parsers import split_address
from tallystick_node.versions import NEWEST_VERSION

_COLUMNS = (
    "node", "endpoint", "role", "term", "commit", "applied", "durable", "lag",
    "journal", "database", "disk free", "agents", "contexts", "watchers", "alarms",
)  # fmt: skip
_SECOND_TABLE = _COLUMNS.index("journal")
_ENCRYPTION = {
    "on": "encrypted",
    "off": "not encrypted: encryption_key is not set",
    "waits_for_disk_space": "partly encrypted: free disk space for a copy of the largest file, then restart",
}
_NOT_ENFORCED = {
    "log": "the access rules are not enforced (dry run): all calls are served. Run: tallystick access enable",
    "off": "the access rules are not enforced (switched off): all calls are served. Run: tallystick access enable",
}
_ASK_S = 2.0
_ELECTION_S = 1.5
_FORMING_ADVICE = (
    "Start all members: a new cluster forms only once each of them answers and is empty. If these nodes should have "
    "data, check that their volumes are mounted."
)
_SPLIT_ADVICE = (
    "A write acknowledged by one cluster is missing in the other. Start every node with the "
    "same members and cluster_id, or name only the nodes of one cluster with --endpoints."
)

_TLS_CHECK_S: Final = 2.0
_TLS_REFUSAL_S: Final = 0.5
"""How long a node may take to refuse a certificate, in seconds."""


@click.command()
@click.option("--watch", is_flag=True, help="Refresh until Ctrl-C.")
@click.option("--interval", "interval_s", type=click.FloatRange(0.1, 3600), default=1.0, metavar="SECONDS",
              show_default=True, help="Refresh interval of --watch.")  # fmt: skip
@connection_options
def status(connection: Connection, watch: bool, interval_s: float) -> None:
    """Show the status of each node.

    The exit code is 3 if there is no leader, and 6 if the nodes belong to different clusters.
    """
    if watch:
        asyncio.run(_watch(connection, interval_s))
    else:
        asyncio.run(_once(connection))


async def _once(connection: Connection) -> None:
    async with connection.open() as client:
        found = await _ask(client, connection)
        # There may be an election: a leader without a majority steps down, and a folder's node has just been started.
        is_starting = folder_from(connection.endpoints) is not None and not _leaders(found)
        if is_starting or _disagreement(_answers(found)) is not None:
            await asyncio.sleep(_ELECTION_S)
            found = await _ask(client, connection)
    if connection.as_json:
        write_json([to_json(one) for one in found])
    else:
        console().print(view(found))
    if not any(one.status for one in found):
        advice = "; ".join(_mismatches(found))
        raise CliError("no node answers", ExitCode.UNAVAILABLE, advice or NOBODY)
    if _has_not_formed(found):
        raise CliError("the cluster has not formed", ExitCode.UNAVAILABLE, _FORMING_ADVICE)
    if not _leaders(found):
        raise CliError(
            "the cluster has no leader",
            ExitCode.UNAVAILABLE,
            "Start the nodes that are down: a majority can elect a leader.",
        )
    if _disagreement(_answers(found)) is not None:
        raise CliError("the nodes belong to different clusters", ExitCode.SPLIT, _SPLIT_ADVICE)


async def _watch(connection: Connection, interval_s: float) -> None:
    async with connection.open() as client:
        found = await _ask(client, connection)
        if connection.as_json:
            while True:
                write_json([to_json(one) for one in found], indent=False)
                await asyncio.sleep(interval_s)
                found = await _ask(client, connection)
        with Live(view(found), console=console(), auto_refresh=False) as live:
            while True:
                await asyncio.sleep(interval_s)
                found = await _ask(client, connection)
                live.update(view(found), refresh=True)


async def _ask(client: tallystick.Client, connection: Connection) -> list[EndpointStatus]:
    """Return the status of each node, sorted by name. Default endpoints are left out if no member uses them."""
    found = await client.statuses(timeout_s=min(connection.timeout_s, _ASK_S))
    members = {member.client_endpoint for one in found if one.status for member in one.status.members}
    if members and not connection.endpoints_given:
        found = tuple(one for one in found if one.status or one.endpoint in members)
    found = tuple(await asyncio.gather(*(_with_tls_mismatch(one, connection) for one in found)))
    return sorted(found, key=lambda one: (_name(one, found), one.endpoint))


async def _with_tls_mismatch(one: EndpointStatus, connection: Connection) -> EndpointStatus:
    """Add an error with the reason if the node does not answer because of TLS."""
    if one.status is not None or _mismatches([one]) or isinstance(one.error, tallystick.Denied):
        return one
    why = await _tls_mismatch(one.endpoint, connection.tls, has_token=connection.token_file is not None)
    return one if why is None else EndpointStatus(one.endpoint, error=Unavailable(why, metadata={"tls": "mismatch"}))


def _mismatches(found: Sequence[EndpointStatus]) -> list[str]:
    return [one.error.message for one in found if one.error is not None and "tls" in one.error.metadata]


def _name(one: EndpointStatus, found: Sequence[EndpointStatus]) -> str:
    """Return the node id, which other nodes know if this one does not answer."""
    if one.status is not None:
        return one.status.node_id
    for other in found:
        for member in other.status.members if other.status else ():
            if member.client_endpoint == one.endpoint:
                return member.node_id
    return "?"


def _answers(found: Sequence[EndpointStatus]) -> list[NodeStatus]:
    return [one.status for one in found if one.status is not None]


def _leaders(found: Sequence[EndpointStatus]) -> list[NodeStatus]:
    return [answer for answer in _answers(found) if answer.role is Role.LEADER]


def _has_not_formed(found: Sequence[EndpointStatus]) -> bool:
    """Return whether the nodes that answer are voters that have never seen an election. A joining node is no voter."""
    answers = _answers(found)
    return bool(answers) and all(
        answer.term == 0 and any(each.node_id == answer.node_id and not each.is_learner for each in answer.members)
        for answer in answers
    )


class _NodeTable(Struct, frozen=True):
    """A row for each node. A narrow terminal gets two tables: replication, then storage."""

    rows: Sequence[Sequence[Text]]

    def __rich_console__(self, out: Console, options: ConsoleOptions) -> RenderResult:
        wide = table(_COLUMNS, self.rows)
        if out.measure(wide, options=options.update_width(sys.maxsize)).maximum <= options.max_width:
            yield wide
            return
        yield table(_COLUMNS[:_SECOND_TABLE], [row[:_SECOND_TABLE] for row in self.rows])
        yield Text()
        yield table((_COLUMNS[0], *_COLUMNS[_SECOND_TABLE:]), [(row[0], *row[_SECOND_TABLE:]) for row in self.rows])


def view(found: Sequence[EndpointStatus]) -> Group:
    """Return a table of the nodes, followed by alarms and problems."""
    answers = _answers(found)
    head = max((answer.commit_index for answer in answers), default=0)
    learners = _learners(found)
    rows = [
        _row(one.endpoint, one.status, head, is_learner=one.status.node_id in learners)
        if one.status
        else _red_row(one, found)
        for one in found
    ]
    parts: list[RenderableType] = [_NodeTable(rows)]
    if not _leaders(found):
        why = ": the cluster has not formed, and all members have to start" if _has_not_formed(found) else ""
        parts.append(Text(f"no leader{why}", style="bold red"))
    parts += [Text(printable(each), style="bold red") for each in _mismatches(found)]
    split = _disagreement(answers)
    if split is not None:
        parts.append(Text(printable(split), style="bold red"))
    digests = {(answer.applied_index, answer.state_digest) for answer in answers}
    parts += [_alarm(answer, alarm) for answer in answers for alarm in answer.alarms]
    if len(digests) > len({answer.applied_index for answer in answers}):
        parts.append(
            Text("replicas differ: nodes with the same applied index have different digests", style="bold red")
        )
    parts += [*_access(answers), *_encryption(answers)] if answers else []
    if answers and not _has_not_formed(found):
        parts.append(_version(answers))
    return Group(*parts)


def _access(answers: Sequence[NodeStatus]) -> list[Text]:
    """Return a line if the node that is furthest ahead has rules that it does not enforce."""
    text = _NOT_ENFORCED.get(max(answers, key=lambda answer: answer.applied_index).access_mode)
    return [] if text is None else [Text(text, style="yellow")]


def _encryption(answers: Sequence[NodeStatus]) -> list[Text]:
    """Return a line for each state of encryption, with its nodes; none if no node has a key."""
    nodes: dict[str, list[str]] = {}
    for answer in answers:
        nodes.setdefault(answer.encryption, []).append(answer.node_id)
    return [
        Text(
            printable(f"{', '.join(names)}: {_ENCRYPTION.get(state, f'encryption {state}')}"),
            style="" if state == "on" else "yellow",
        )
        for state, names in nodes.items()
        if nodes.keys() != {"off"}
    ]


def _version(answers: Sequence[NodeStatus]) -> Text:
    """Return the peer version that the cluster uses: the lowest one that a node reports."""
    used = min(answer.cluster_version for answer in answers)
    if used >= NEWEST_VERSION:
        return Text(f"peer version 1.{used}")
    return Text(f"peer version 1.{used}; changes to 1.{NEWEST_VERSION} once every member is up and upgraded")


def _learners(found: Sequence[EndpointStatus]) -> frozenset[str]:
    """Return the learners, as reported by the leader, or by all nodes that answer if there is none."""
    reports = _leaders(found) or _answers(found)
    return frozenset(member.node_id for answer in reports for member in answer.members if member.is_learner)


def _alarm(answer: NodeStatus, alarm: str) -> Text:
    """Return an alarm with advice. After a colon it may name another node."""
    node_id, why = answer.node_id, answer.alarm_reasons.get(alarm, "")
    code, _, about = alarm.partition(":")
    if code == "DIVERGED":
        who = about or node_id
        text = (
            f"{code}: the state of {who} differs from that of a majority. Stop {who}, keep its folder, and replace it."
        )
    elif code == "LOST_DATA":
        who = about or node_id
        text = f"{code}: {who} returned without data that it had acknowledged. Run: tallystick member replace {who}"
    elif code == "LOST_WRITES":
        text = (
            f"{code}: the other members lost writes that {about} has. Copy them from it: tallystick "
            f"agent export AGENT FILE --consistency local, with the address of {about} alone. Then run: "
            f"tallystick member replace {about}"
        )
    elif code == "ARCHIVE":
        text = (
            f"{code}: retention cannot write to the archive {about}, so it keeps the history that "
            f"should go there. {why}"
        )
    elif code in Reason.__members__:
        text = f"{alarm}. {REASONS[Reason(code)].advice}"
    else:
        text = f"{alarm}: {why}" if why else alarm
    return Text(printable(f"{node_id}: {text}"), style="bold red")


def _row(endpoint: str, answer: NodeStatus, head: int, *, is_learner: bool) -> list[Text]:
    lag = max(0, head - answer.applied_index)
    leads = answer.role is Role.LEADER
    return [
        cell(answer.node_id),
        cell(endpoint),
        cell(
            "learner" if is_learner else answer.role,
            "bold green" if leads else "" if answer.role is Role.FOLLOWER and not is_learner else "yellow",
        ),
        cell(answer.term),
        cell(answer.commit_index),
        cell(answer.applied_index),
        cell(answer.durable_index),
        cell(lag, "yellow" if lag else ""),
        cell(size(answer.journal_size_bytes)),
        cell(size(answer.database_size_bytes)),
        cell(size(answer.disk_free_bytes)),
        cell(answer.agents),
        _contexts(answer.contexts),
        cell(answer.watchers),
        cell(", ".join(answer.alarms) or "-", "bold red" if answer.alarms else ""),
    ]


def _contexts(contexts: ContextsStatus | None) -> Text:
    """Return the number of documents, and problems: a stopped worker, or quarantined updates."""
    if contexts is None:
        return cell("-")
    if not contexts.is_up:
        return cell("down", "bold red")
    if contexts.set_aside:
        return cell(f"{contexts.documents}, {contexts.set_aside} updates quarantined", "yellow")
    return cell(contexts.documents)


def _red_row(one: EndpointStatus, found: Sequence[EndpointStatus]) -> list[Text]:
    texts = [_name(one, found), one.endpoint, "unreachable", *["-"] * (len(_COLUMNS) - 4), _why(one)]
    return [cell(text, "red") for text in texts]


def _why(one: EndpointStatus) -> str:
    return "" if one.error is None else str(one.error.reason)


def to_json(one: EndpointStatus) -> dict[str, object]:
    """Return a JSON record with the endpoint, and `status` or `error`; the other one is null."""
    answer: dict[str, object] | None = None
    if one.status is not None:
        answer = dataclasses.asdict(one.status)
        answer["revision"] = str(one.status.revision)
        answer["state_digest"] = one.status.state_digest.hex()
    error = None if one.error is None else {"reason": str(one.error.reason), "message": one.error.message}
    return {"endpoint": one.endpoint, "status": answer, "error": error}


def _disagreement(answers: Sequence[NodeStatus]) -> str | None:
    """Return the different clusters or leaders that nodes report, or None if they agree.

    During an election, nodes of one cluster may report two leaders.
    """
    views: dict[tuple[str, str, str], list[str]] = {}
    for answer in answers:
        views.setdefault((answer.cluster_id, answer.leader_id, answer.leader_endpoint), []).append(answer.node_id)
    clusters = {cluster_id for cluster_id, *_ in views}
    leader_ids = {leader_id for _, leader_id, _ in views if leader_id}
    leader_endpoints = {endpoint for *_, endpoint in views if endpoint}  # a joining node may lack it
    if max(len(clusters), len(leader_ids), len(leader_endpoints)) < 2:
        return None
    lines = [
        f"{', '.join(nodes)}: cluster {cluster_id}, "
        + (f"leader {leader_id} at {endpoint}" if leader_id else "no leader")
        for (cluster_id, leader_id, endpoint), nodes in sorted(views.items())
        if leader_id or len(clusters) > 1
    ]
    return (
        f"{'the nodes belong to several clusters' if len(clusters) > 1 else 'the cluster has several leaders'} "
        f"({'; '.join(lines)})"
    )


async def _tls_mismatch(endpoint: str, tls: tallystick.TLS | None, *, has_token: bool = False) -> str | None:
    """Return why a client with these certificates can't connect, or None if TLS is not the reason.

    In most of these cases gRPC only reports a closed connection. So this module opens another connection to the node.
    """
    try:
        host, port = split_address(endpoint)
        context = _tls_context(tls)
        async with asyncio.timeout(_TLS_CHECK_S):
            refused = await _handshake(host, port, context)
    except ssl.SSLCertVerificationError as error:
        return f"{endpoint} has a certificate that --tls-ca does not verify: {error.verify_message}"
    except ssl.SSLError:  # the node does not use TLS
        return (
            None if tls is None else f"{endpoint} does not use TLS: leave out --tls-ca, or give the node certificates"
        )
    except OSError, ValueError, TimeoutError:
        return None
    if tls is None:
        return f"{endpoint} uses TLS: give --tls-ca, --tls-cert and --tls-key"
    if tls.cert is None and has_token:
        return (
            f"{endpoint} requires a client certificate: with a token, use the node's token_address" if refused else None
        )
    if tls.cert is None:
        return f"{endpoint} requires a client certificate: give --tls-cert and --tls-key"
    return f"{endpoint} rejects the certificate of --tls-cert: {refused}" if refused else None


def _tls_context(tls: tallystick.TLS | None) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.set_alpn_protocols(["h2"])
    if tls is None:  # only checks whether the node uses TLS; sends no data
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    else:
        load_pem(context, tls.ca, tls.cert, tls.key)
    return context


async def _handshake(host: str, port: int, context: ssl.SSLContext) -> str:
    """Connect, and return why the node closed the connection, or an empty text.

    With TLS 1.3 a node checks the client's certificate after the client has finished its handshake.
    """
    reader, writer = await asyncio.open_connection(host, port, ssl=context)
    try:
        async with asyncio.timeout(_TLS_REFUSAL_S):
            return "" if await reader.read(1) else "it closed the connection"
    except TimeoutError:
        return ""
    except ssl.SSLError as error:
        return (error.reason or str(error)).replace("_", " ").lower()
    except OSError:
        return "it closed the connection"
    finally:
        writer.close()
        with contextlib.suppress(OSError, TimeoutError):
            async with asyncio.timeout(_TLS_REFUSAL_S):
                await writer.wait_closed()
