"""`tallystick member list | add | promote | remove | replace | transfer-leadership`: the members of a cluster."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Final

import click

import tallystick
from tallystick import AlreadyExists, MemberInfo, NoLeader, Unavailable
from tallystick._common.printable import one_line
from tallystick.errors import Reason
from tallystick_node.cli.connection import Connection, completer, connection_options
from tallystick_node.cli.errors import CliError, ExitCode, Group
from tallystick_node.cli.output import cell, console, table, write_json

_COLUMNS: Final = ("node", "role", "votes", "clients", "peers", "lag", "connected")

_WITHIN = click.option(
    "--within", "within_s", type=click.FloatRange(1, 86_400), default=600.0, show_default=True,
    metavar="SECONDS", help="Timeout of --wait. The node then stays a learner.",
)  # fmt: skip
_NO_MAJORITY: Final = (
    "Start nodes until a majority of the voters runs. In a cluster of two, start the lost node "
    "too: on an empty data folder it copies everything from the other."
)

CAUGHT_UP_ENTRIES: Final = 64
"""Lag up to which a member counts as caught up, in log entries. The leader decides whether it may be promoted."""

_POLL_S: Final = 0.5

JOINING: Final = "check that it runs and was started with --join"
REPLACED: Final = "start it; if its data folder is damaged, move the folder away first"
"""Advice for a learner that is not connected."""

_ASK_ENCRYPTION_S: Final = 3.0
_ENCRYPTION_ADVICE: Final = "Restart it with encryption_key and recovery_key."


@click.group(cls=Group)
def member() -> None:
    """Manage cluster members and leadership."""


@member.command("list")
@connection_options
def list_members(connection: Connection) -> None:
    """List voters and learners, as the leader sees them."""
    asyncio.run(_list(connection))


async def _list(connection: Connection) -> None:
    async with connection.open() as client:
        _show(connection, await client.members.list())


def _show(connection: Connection, members: Sequence[MemberInfo]) -> None:
    if connection.as_json:
        write_json([dataclasses.asdict(one) for one in members])
        return
    rows = [
        [
            cell(one.node_id),
            cell("leader" if one.is_leader else "follower", "bold green" if one.is_leader else ""),
            cell("learner" if one.is_learner else "voter", "yellow" if one.is_learner else ""),
            cell(one.client_endpoint),
            cell(one.peer_endpoint),
            cell("-" if one.lag_entries is None else one.lag_entries, "yellow" if one.lag_entries else ""),
            cell("yes" if one.connected else "no", "" if one.connected else "red"),
        ]
        for one in members
    ]
    console().print(table(_COLUMNS, rows))


@completer
async def _complete(client: tallystick.Client, _prefix: str) -> AsyncIterator[str]:
    for one in (await client.status()).members:
        yield one.node_id


_NODE_ID = click.argument("node_id", metavar="NODE", shell_complete=_complete)


@member.command()
@click.argument("node_id", metavar="NODE")
@click.option("--client", "client_endpoint", metavar="HOST:PORT", required=True, help="Address for clients, HOST:PORT.")
@click.option("--peer", "peer_endpoint", metavar="HOST:PORT", required=True, help="Address for other nodes, HOST:PORT.")
@click.option("--wait", is_flag=True, help="Wait until the node has caught up, then make it a voter.")
@click.option("--learner", is_flag=True, help="With --wait: keep the node a learner.")
@_WITHIN
@connection_options
def add(
    connection: Connection,
    node_id: str,
    client_endpoint: str,
    peer_endpoint: str,
    wait: bool,
    learner: bool,
    within_s: float,
) -> None:
    """Add a node to the cluster, as a learner.

    Start the node first, with `tallystick serve --join`. A learner receives the log and does not vote. With --wait it
    becomes a voter once it has caught up; otherwise `tallystick member promote` makes it one.

    If other members are encrypted and this node is not, the command warns; with require_encryption it refuses.
    """
    asyncio.run(
        _add(connection, node_id, (client_endpoint, peer_endpoint), wait=wait, learner=learner, within_s=within_s)
    )


async def _add(
    connection: Connection, node_id: str, endpoints: tuple[str, str], *, wait: bool, learner: bool, within_s: float
) -> None:
    async with connection.open() as client:
        await _check_encryption(connection, client, node_id, endpoints[0])
        members = await client.members.add(node_id, client_endpoint=endpoints[0], peer_endpoint=endpoints[1])
        if wait:
            report = progress_printer(node_id)
            members = await wait_caught_up(client, node_id, within_s=within_s, promotes=not learner, report=report)
        _show(connection, members)
    if not wait and not connection.as_json:
        click.echo(f"{node_id} is a learner; once it has caught up, run: tallystick member promote {node_id}", err=True)


@member.command()
@_NODE_ID
@connection_options
def promote(connection: Connection, node_id: str) -> None:
    """Make a learner a voter.

    The command is refused while the learner is far behind the leader.
    """
    asyncio.run(_promote(connection, node_id))


async def _promote(connection: Connection, node_id: str) -> None:
    async with connection.open() as client:
        _show(connection, await client.members.promote(node_id))


@member.command()
@_NODE_ID
@click.option("--yes", is_flag=True, help="Remove it even if too few of the remaining voters are connected.")
@connection_options
def remove(connection: Connection, node_id: str, yes: bool) -> None:
    """Remove a node from the cluster, running or not.

    If too few of the remaining voters are connected to form a majority, the cluster could no longer accept writes. The
    command is then refused, unless you pass --yes.
    """
    asyncio.run(_remove(connection, node_id, yes=yes))


async def _remove(connection: Connection, node_id: str, *, yes: bool) -> None:
    async with connection.open() as client:
        if not yes:
            check_majority(await client.members.list(), node_id)
        left = await client.members.remove(node_id)
        _show(connection, left)
    voters = sum(not one.is_learner for one in left)
    if voters < 3 and not connection.as_json:
        click.echo(f"{voters} voter{'s' if voters > 1 else ''} left: the cluster cannot survive a failure", err=True)


@member.command()
@_NODE_ID
@click.option(
    "--yes", is_flag=True, help="Replace a member that lost nothing, or while too few other voters are connected."
)
@click.option("--learner", is_flag=True, help="Keep the node a learner.")
@_WITHIN
@connection_options
def replace(connection: Connection, node_id: str, yes: bool, learner: bool, within_s: float) -> None:
    """Replace a member that lost its data, or part of it.

    The node keeps its name and addresses, copies everything from the others, and becomes a voter again. If its process
    is down, start it with its usual settings; the remains of its old data stay in a folder next to the new data. If
    this command is interrupted, run it again to continue.
    """
    asyncio.run(_replace(connection, node_id, yes=yes, learner=learner, within_s=within_s))


async def _replace(connection: Connection, node_id: str, *, yes: bool, learner: bool, within_s: float) -> None:
    async with connection.open() as client:
        try:
            members = await client.members.list()
        except NoLeader as error:
            raise CliError(
                f"{error.message}: {node_id} cannot be replaced", ExitCode.UNAVAILABLE, _NO_MAJORITY
            ) from error
        is_voter = any(one.node_id == node_id and not one.is_learner for one in members)
        if is_voter and not yes:
            if await _is_healthy(client, members, node_id):
                click.echo(f"{node_id} is connected and lost nothing; add --yes to replace it anyway", err=True)
                _show(connection, members)
                return
            check_majority(members, node_id)
        if endpoint := next((one.client_endpoint for one in members if one.node_id == node_id), ""):
            await _check_encryption(connection, client, node_id, endpoint)
        await client.members.replace(node_id)
        members = await wait_caught_up(
            client,
            node_id,
            within_s=within_s,
            promotes=not learner,
            report=progress_printer(node_id),
            advice=REPLACED,
        )
        _show(connection, members)


async def _is_healthy(client: tallystick.Client, members: Sequence[MemberInfo], node_id: str) -> bool:
    """Return whether a member is connected, and no node has an alarm about its data."""
    alarms = {alarm for found in await client.statuses() if found.status is not None for alarm in found.status.alarms}
    is_connected = any(one.connected for one in members if one.node_id == node_id)
    return is_connected and not alarms & {f"{code}:{node_id}" for code in ("LOST_DATA", "LOST_WRITES", "DIVERGED")}


def check_majority(members: Sequence[MemberInfo], node_id: str) -> None:
    """Check that a majority of the remaining voters is connected if this member is removed.

    Raises:
        CliError: there would be no majority.
    """
    if all(one.is_learner for one in members if one.node_id == node_id):
        return  # a learner is not part of a majority
    left = [one for one in members if one.node_id != node_id and not one.is_learner]
    connected = sum(one.connected for one in left)
    if 2 * connected <= len(left):
        raise CliError(
            f"without {node_id} there are {len(left)} voters, {connected} of them connected: too few for a majority",
            ExitCode.REFUSED,
            "Start the others first, or add and promote a node. Add --yes to continue anyway.",
        )


@member.command()
@click.argument("node_id", metavar="[NODE]", required=False, shell_complete=_complete)
@click.option(
    "--from", "from_id", metavar="NODE", shell_complete=_complete, help="Do nothing unless this node is the leader."
)
@connection_options
def transfer_leadership(connection: Connection, node_id: str | None, from_id: str | None) -> None:
    """Transfer leadership to another voter. Without NODE, the voter with the newest log is chosen."""
    asyncio.run(_transfer_leadership(connection, node_id, from_id))


async def _transfer_leadership(connection: Connection, node_id: str | None, from_id: str | None) -> None:
    async with connection.open() as client:
        leader = from_id and next(one.node_id for one in await client.members.list() if one.is_leader)
        if leader == from_id:
            leader = await client.members.transfer_leadership(node_id)
    if connection.as_json:
        write_json({"leader_id": leader})
    else:
        click.echo(f"{leader} is the leader")


async def wait_caught_up(
    client: tallystick.Client,
    node_id: str,
    *,
    within_s: float,
    promotes: bool,
    report: Callable[[str], None],
    advice: str = JOINING,
) -> tuple[MemberInfo, ...]:
    """Wait until a learner has caught up, and promote it if `promotes` is set. Return the members.

    Raises:
        CliError: it is no longer a member, or has not caught up in time.
    """
    try:
        async with asyncio.timeout(within_s):
            while True:
                members = await _look(client, node_id, report, advice)
                if members is not None and not promotes:
                    return members
                if members is not None and await _promoted(client, node_id):
                    return await client.members.list()
                await asyncio.sleep(_POLL_S)
    except TimeoutError:
        raise CliError(
            f"{node_id} has not caught up within {within_s:g} s and is still a learner",
            ExitCode.UNAVAILABLE,
            f"It keeps catching up. Later, run: tallystick member promote {node_id}",
        ) from None


async def _look(
    client: tallystick.Client, node_id: str, report: Callable[[str], None], advice: str
) -> tuple[MemberInfo, ...] | None:
    """Return the members if this one has caught up, else None."""
    try:
        members = await client.members.list()
    except Unavailable:
        report("the cluster has no leader")
        return None
    found = next((one for one in members if one.node_id == node_id), None)
    if found is None:
        raise CliError(f"{node_id} is no longer a member", ExitCode.REFUSED)
    if not found.connected:
        report(f"not connected: {advice}")
        return None
    report(f"{found.lag_entries} entries behind")
    return members if found.lag_entries is not None and found.lag_entries <= CAUGHT_UP_ENTRIES else None


async def _promoted(client: tallystick.Client, node_id: str) -> bool:
    """Promote a learner. Return False if it is too far behind."""
    try:
        await client.members.promote(node_id)
    except AlreadyExists:  # a node with auto_join asks for that itself
        return True
    except Unavailable as error:
        if error.reason is not Reason.LEARNER_BEHIND:
            raise
        return False
    return True


def progress_printer(node_id: str) -> Callable[[str], None]:
    """Return a function that prints a message to stderr, unless it repeats the last one."""
    last_line = ""

    def report(text: str) -> None:
        nonlocal last_line
        if text != last_line:
            click.echo(f"{node_id}: {text}", err=True)
        last_line = text

    return report


async def _check_encryption(connection: Connection, client: tallystick.Client, node_id: str, endpoint: str) -> None:
    """Warn if other members are encrypted, and the node at this client endpoint is not, or cannot be asked.

    Raises:
        CliError: it is not encrypted, and a member has `require_encryption`.
    """
    ask_s = min(connection.timeout_s, _ASK_ENCRYPTION_S)
    answers = [one.status for one in await client.statuses(timeout_s=ask_s) if one.status is not None]
    encrypted = [answer for answer in answers if answer.node_id != node_id and answer.encryption != "off"]
    if not encrypted:
        return
    is_required = any(answer.requires_encryption for answer in encrypted)
    effect = "gets no data because of require_encryption" if is_required else "stores and backs up plain data"
    state = next((answer.encryption for answer in answers if answer.node_id == node_id), None)
    state = state or await _encryption_at(connection, endpoint, ask_s)
    if state is None:
        _warn_of_encryption(
            f"{node_id} does not say whether it is encrypted, as other members are. Without a key it {effect}."
        )
    elif state == "off" and is_required:
        raise CliError(
            f"{node_id} is not encrypted, and the cluster has require_encryption", ExitCode.REFUSED, _ENCRYPTION_ADVICE
        )
    elif state == "off":
        _warn_of_encryption(f"other members are encrypted, but {node_id} is not: it {effect}. {_ENCRYPTION_ADVICE}")


async def _encryption_at(connection: Connection, endpoint: str, timeout_s: float) -> str | None:
    try:
        async with connection.open_node(endpoint) as node:
            return (await node.status(timeout_s=timeout_s)).encryption
    except tallystick.TallystickError:
        return None


def _warn_of_encryption(text: str) -> None:
    click.echo(one_line(f"Warning: {text}"), err=True)
