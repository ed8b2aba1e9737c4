"""The HTTP and JSON API, as an ASGI application. It is a client of the store, so it serves a folder or a cluster.

`tallystick http` runs it, and `create_app` makes one that your own application mounts. It needs the extra `http`.
"""

from __future__ import annotations

import importlib.util
from typing import TYPE_CHECKING

from tallystick._util.extras import install_advice
from tallystick.http.need import Allow, Need

if TYPE_CHECKING:
    from fastapi import FastAPI

    from tallystick import Client

__all__ = ["Need", "create_app"]


def create_app(client: Client, *, allow: Allow) -> FastAPI:
    """Return the API as an application to mount. It acts with the rights of `client`, which the caller closes.

    Example:
        def allow(request, need):
            return need.is_within(f"chat/{request.session['user']}/") and need.action != "write"

        app.mount("/store", tallystick.http.create_app(client, allow=allow))

    Args:
        client: an asyncio client. Connect it with `observe=False`, or its writes record what other requests have read.
        allow: is called with Starlette's `Request` and a `Need` before each call to the store, and every 15 seconds
            while a stream is open. Only `True` admits the request, and anything else refuses it with 403. It may raise
            `HTTPException`, for example with 401. It runs on the event loop, so make it `async` if it has to wait.

    Raises:
        ImportError: the extra `http` is not installed.
        TypeError: `client` is a blocking client, or `allow` is not a function.
    """
    if importlib.util.find_spec("fastapi") is None:
        raise ImportError(f"tallystick.http needs the extra [http]. To install it, {install_advice('http')}.")
    from tallystick.http.app import application
    from tallystick.http.auth import ApplicationAuth

    return application(ApplicationAuth(client, allow))
