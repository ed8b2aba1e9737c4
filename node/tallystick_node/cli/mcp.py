"""`tallystick mcp`: a server of the Model Context Protocol on standard input and output."""

from __future__ import annotations

import asyncio
import signal

import click

import tallystick
from tallystick._common.cancellation import cancel_and_wait
from tallystick._connection.folder.files import folder_from, is_store
from tallystick_node.cli.connection import Connection, connection_options
from tallystick_node.cli.errors import CliError, ExitCode, failure_for


@click.command()
@click.option("--write", is_flag=True, help="Also offer the tools that change agents and contexts.")
@click.option("--answer", is_flag=True, help="Also let the model answer questions that are meant for people.")
@click.option("--operate", is_flag=True, help="Also let the model retry and cancel runs.")
@click.option("--create", is_flag=True, help="Create the store if the folder of --endpoints has none.")
@click.option(
    "--actor", default="mcp", show_default=True, envvar="TALLYSTICK_ACTOR", help="Name of the author of writes."
)
@click.option(
    "--max-chars",
    type=click.IntRange(5000),
    default=20_000,
    show_default=True,
    metavar="N",
    help="Largest result; larger ones come in pages.",
)
@connection_options
def mcp(connection: Connection, actor: str, max_chars: int, *, create: bool, **flags: bool) -> None:
    """Serve one namespace to an MCP host, on standard input and output.

    Put this command into the configuration of your MCP host, which starts it and stops it by closing its input. The
    model can only read, unless you pass --write, --answer or --operate.

    \b
    Example:
      tallystick mcp --endpoints /var/lib/agents --create --write
    """
    folder = folder_from(connection.endpoints)
    if folder is None and create:
        raise CliError("--create needs a folder as --endpoints, such as ./agents", ExitCode.USAGE)
    if folder is not None and not create and not is_store(folder):
        raise CliError(f"there is no store in {folder}", ExitCode.REFUSED, "Check the path, or add --create.")
    # A thread waits for input, and would keep the process after a KeyboardInterrupt. Writes are atomic anyway.
    before = signal.signal(signal.SIGINT, signal.SIG_DFL)
    try:
        asyncio.run(_serve(connection, actor, max_chars, flags, create=create))
    finally:
        signal.signal(signal.SIGINT, before)


for _option in mcp.params:
    if isinstance(_option, click.Option) and _option.name == "as_json":
        _option.hidden = True  # the output is always JSON


async def _serve(connection: Connection, actor: str, max_chars: int, flags: dict[str, bool], *, create: bool) -> None:
    try:
        from tallystick.integrations.mcp import create_server, serve_stdio
    except ImportError as error:
        raise CliError(f"`mcp` cannot start: {error}", ExitCode.REFUSED) from error
    if create:
        async with tallystick.connect(connection.endpoints, timeout_s=connection.timeout_s) as creator:
            await creator.status()
    async with connection.open(actor=actor) as client:
        check = asyncio.create_task(_report_if_unreachable(client))
        try:
            await serve_stdio(create_server(client, max_chars=max_chars, **flags))
        finally:
            await cancel_and_wait(check)


async def _report_if_unreachable(client: tallystick.Client) -> None:
    """Connect before the first call, and write a failure to the host's log. The nodes may start later."""
    try:
        await client.status()
    except tallystick.TallystickError as error:
        if error.reason is tallystick.Reason.DENIED:  # a node has answered, and no tool needs the right to `status`
            return
        failure_for(error).show()
