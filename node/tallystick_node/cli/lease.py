"""`tallystick lease list | show | release`: the write leases of agents."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import click

from tallystick import LeaseChange, LeaseInfo
from tallystick._model import json_records
from tallystick_node.cli.connection import AGENT, Connection, branch_option, connection_options
from tallystick_node.cli.errors import Group
from tallystick_node.cli.output import cell, console, table, time_cell, write_json

_COLUMNS = ("agent", "branch", "lease", "epoch", "holder", "ttl", "since")
_STYLES = {LeaseChange.ACQUIRED: "green", LeaseChange.EXPIRED: "red", LeaseChange.RELEASED: ""}


@click.group(cls=Group)
def lease() -> None:
    """List and release the write leases of agents."""


@lease.command("list")
@click.option("--prefix", default="", help="Agent name prefix.")
@click.option("--held", is_flag=True, help="Only leases that are held now.")
@connection_options
def list_leases(connection: Connection, prefix: str, *, held: bool) -> None:
    """List leases, including those that have ended.

    A lease expires when its holder stops renewing it. With --json, each lease is one line of JSON.
    """
    asyncio.run(_list(connection, prefix, only_held=held))


async def _list(connection: Connection, prefix: str, *, only_held: bool) -> None:
    async with connection.open() as client:
        infos = [info async for info in client.leases(prefix=prefix) if info.is_held or not only_held]
    if connection.as_json:
        for info in infos:
            write_json(json_records.lease(info), indent=False)
        return
    _show(infos)


@lease.command()
@AGENT
@branch_option
@connection_options
def show(connection: Connection, name: str, branch: str) -> None:
    """Show the lease of an agent."""
    asyncio.run(show_one(connection, name, branch))


async def show_one(connection: Connection, name: str, branch: str) -> None:
    """Print the lease of an agent's branch."""
    async with connection.open() as client:
        info = await client.agent(name, branch=branch).describe_lease()
    _print(connection, info)


@lease.command()
@AGENT
@click.option(
    "--epoch", type=click.IntRange(1), required=True, help="Epoch (fencing token) of the lease, as `show` prints it."
)
@branch_option
@connection_options
def release(connection: Connection, name: str, epoch: int, branch: str) -> None:
    """Release a lease, whoever holds it.

    The holder can no longer write, and another process can acquire the lease at once.
    """
    asyncio.run(release_one(connection, name, epoch, branch))


async def release_one(connection: Connection, name: str, epoch: int, branch: str) -> None:
    """Release the lease of an agent's branch, and print it."""
    async with connection.open() as client:
        info = await client.agent(name, branch=branch).release_lease(epoch)
    _print(connection, info)


def _print(connection: Connection, info: LeaseInfo) -> None:
    if connection.as_json:
        write_json(json_records.lease(info))
    elif info.change is None:
        click.echo(f"nobody has ever acquired the lease of {info.agent}")
    else:
        _show([info])


def _show(infos: Sequence[LeaseInfo]) -> None:
    rows = [
        [
            cell(info.agent),
            cell(info.branch),
            cell("held" if info.is_held else info.change or "-", _STYLES[info.change] if info.change else ""),
            cell(info.epoch),
            cell(info.holder),
            cell(f"{info.ttl_ms / 1000:g} s"),
            time_cell(info.since),
        ]
        for info in infos
    ]
    console().print(table(_COLUMNS, rows))
