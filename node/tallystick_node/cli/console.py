"""`tallystick console`: a local web page that shows agents, questions, contexts and nodes."""

from __future__ import annotations

import asyncio
import errno
import importlib.util
import socket
import warnings
from contextlib import aclosing, suppress
from copy import replace
from typing import Final

import click

import tallystick
from tallystick._common.cancellation import cancel_and_wait
from tallystick._common.extras import install_advice
from tallystick_node.cli.connection import Connection, connection_options
from tallystick_node.cli.errors import CliError, ExitCode, failure_for

_HOST: Final = "127.0.0.1"


@click.command()
@click.option(
    "--port", type=click.IntRange(0, 65535), default=0, metavar="PORT", help="Port on 127.0.0.1.  [default: a free one]"
)
@click.option("--no-open", is_flag=True, help="Only print the link; open no browser.")
@click.option("--actor", default="console", show_default=True, help="Author of writes.")
@click.option("--read-only", is_flag=True, help="Offer no action that writes.")
@click.option("--plain-exports", is_flag=True, help="Offer plain exports even if the cluster or store is encrypted.")
@connection_options
def console(
    connection: Connection, port: int, actor: str, *, no_open: bool, read_only: bool, plain_exports: bool
) -> None:
    """Open a local web page with agents, questions, contexts and nodes.

    The console runs until you press Ctrl-C, and has the same rights as this command. Anyone on this machine who has the
    printed link can use it.

    \b
    Example:
      tallystick console --endpoints ./agents
    """
    if importlib.util.find_spec("nicegui") is None:
        raise CliError(
            "`console` needs the extra [console]", ExitCode.REFUSED, f"To install it, {install_advice('console')}."
        )
    with _listen(port) as listener:
        asyncio.run(
            _serve(
                connection, listener, actor, open_browser=not no_open, read_only=read_only, plain_exports=plain_exports
            )
        )


for _option in console.params:
    if isinstance(_option, click.Option) and _option.name == "as_json":
        _option.hidden = True  # it prints only the link


def _listen(port: int) -> socket.socket:
    try:
        return socket.create_server((_HOST, port))
    except OSError as error:
        if error.errno != errno.EADDRINUSE:
            raise
        raise CliError(
            f"port {port} of {_HOST} is in use", ExitCode.UNAVAILABLE, "Leave out --port to get a free one."
        ) from None


async def _serve(
    connection: Connection,
    listener: socket.socket,
    actor: str,
    *,
    open_browser: bool,
    read_only: bool,
    plain_exports: bool,
) -> None:
    from tallystick_node.console.clients import Clients

    # NiceGUI passes options that FastAPI has deprecated, and the console's users can do nothing about that.
    warnings.filterwarnings("ignore", "The `(docs|redoc)_url` parameter is deprecated", module="nicegui")

    def connect(namespace: str) -> tallystick.Client:
        return replace(connection, namespace=namespace).open_shared(actor=actor)

    def announce(link: str) -> None:
        click.echo(f"The console is at {link}\nKeep the link to yourself. Ctrl-C ends the console.")

    async with Clients(connect, connection.namespace) as clients:  # refuses wrong options before the slow import
        from tallystick_node.console.server import serve
        from tallystick_node.console.view import Settings

        settings = Settings(
            connection.endpoints, connection.namespace, actor, read_only, connection.tls is not None, plain_exports
        )
        check = asyncio.create_task(_prepare(clients.acquire(connection.namespace)))
        try:
            await serve(listener, clients, settings, announce, open_browser=open_browser)
        finally:
            await cancel_and_wait(check)


async def _prepare(client: tallystick.Client) -> None:
    """Connect before the first page, and print a failure. The console continues, since the nodes may start later."""
    try:
        async with aclosing(client.namespaces()) as names:  # needs no right
            await anext(names, None)
    except tallystick.TallystickError as error:
        failure_for(error).show()
        return
    with suppress(tallystick.TallystickError):  # the page explains it
        await client.overview(limit=1)  # a node's first overview looks at all agents
