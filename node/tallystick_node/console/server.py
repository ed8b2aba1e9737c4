"""The web server of the console: NiceGUI in Uvicorn, behind the guard."""

from __future__ import annotations

import contextlib
import socket
import tempfile
import threading
import webbrowser
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

import uvicorn
from fastapi import FastAPI
from nicegui import ui

from tallystick._util.server_signals import stopped_by_signals
from tallystick_node.console import layout, nicegui_internals
from tallystick_node.console.actions import downloads
from tallystick_node.console.clients import Clients
from tallystick_node.console.guard import Guard, redirect_page
from tallystick_node.console.layout import draw_layout
from tallystick_node.console.view import Settings

_RECONNECT_S: Final = 15.0
"""A tab that is silent for longer loses its page, and loads it again."""

_SHUTDOWN_S: Final = 2


async def serve(
    listener: socket.socket,
    clients: Clients,
    settings: Settings,
    announce: Callable[[str], None],
    *,
    open_browser: bool,
) -> None:
    """Serve the console on a listening socket until SIGINT or SIGTERM. NiceGUI allows this once in a process.

    Args:
        announce: gets the link with the token.
    """
    nicegui_internals.check()
    app = FastAPI(openapi_url=None)
    guard = Guard(app, *listener.getsockname())
    # Not a route of NiceGUI, whose middleware would end a failed download as if it were complete.
    app.add_api_route(f"{guard.prefix}{downloads.PATH}/{{ticket}}", downloads.DOWNLOADS.fetch)
    ui.run_with(
        app,
        root=lambda: draw_layout(clients, settings),
        mount_path=guard.prefix,
        title="Tallystick",
        favicon=layout.ICON,
        dark=None,
        language="en-US",
        tailwind=False,
        binding_refresh_interval=None,
        reconnect_timeout=_RECONNECT_S,
        gzip_middleware_factory=None,
        show_welcome_message=False,
    )
    config = uvicorn.Config(
        guard,
        log_level="error",  # lower levels log addresses, which hold the token
        access_log=False,
        proxy_headers=False,
        server_header=False,
        timeout_graceful_shutdown=_SHUTDOWN_S,
    )
    server = uvicorn.Server(config)
    with stopped_by_signals(server), _opened_in_browser(guard.link) if open_browser else contextlib.nullcontext():
        announce(guard.link)  # connections wait in the socket's queue until the server has started
        nicegui_internals.prepare_server()  # while the browser starts
        await server.serve([listener])


@contextlib.contextmanager
def _opened_in_browser(link: str) -> Iterator[None]:
    """Open the link through a private file, which exists during the block.

    Other users can read the command line of a browser, so the token must not be in it.
    """
    with tempfile.TemporaryDirectory(prefix="tallystick-console-") as folder:  # mode 700
        page = Path(folder, "open.html")
        page.touch(mode=0o600)
        page.write_text(redirect_page(link))
        # With some browsers the call returns only when they end.
        threading.Thread(target=webbrowser.open, args=(page.as_uri(),), daemon=True).start()
        yield
