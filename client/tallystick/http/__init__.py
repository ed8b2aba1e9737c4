"""The HTTP and JSON API, as an ASGI application. It is a client of the store, so it serves a folder or a cluster.

`tallystick http` runs it, and `create_app` makes one that your own application mounts. It needs the extra `http`.
"""

from __future__ import annotations

import importlib.util
from typing import TYPE_CHECKING

from tallystick._common.extras import install_advice
from tallystick.http.need import Allow, Need
from tallystick.http.policy import Policy

if TYPE_CHECKING:
    from fastapi import FastAPI

    from tallystick import Client

__all__ = ["Need", "Policy", "create_app"]


def create_app(client: Client, *, allow: Policy | Allow) -> FastAPI:
    """Return the API as an application to mount. It acts with the rights of `client`, which the caller closes.

    Example:
        policy = tallystick.http.Policy(user=logged_in_user, agents="chat/{user}/", start={turn: ["text"]})
        app.mount("/store", tallystick.http.create_app(client, allow=policy))

    Args:
        client: an asyncio client. Connect it with `observe=False`, or its writes record what other requests have read.
        allow: a `Policy` for your users, or a function for callers who may see everything about an agent. The function
            is called with Starlette's `Request` and a `Need` for each request, and every 15 seconds while a stream is
            open. Only `True` admits the request, and anything else refuses it with 403. It may raise `HTTPException`,
            for example with 401. It runs on the event loop, so make it `async` if it has to wait.

    Raises:
        ImportError: the extra `http` is not installed.
        TypeError: `client` is a blocking client, or `allow` is neither a policy nor a function.
    """
    if importlib.util.find_spec("fastapi") is None:
        raise ImportError(f"tallystick.http needs the extra [http]. To install it, {install_advice('http')}.")
    from tallystick import Client
    from tallystick.http.app import application
    from tallystick.http.auth import ApplicationAuth
    from tallystick.http.policy_auth import PolicyAuth

    if not isinstance(client, Client) or not (isinstance(allow, Policy) or callable(allow)):
        raise TypeError(
            "create_app needs a client from tallystick.connect, not a blocking one, and a Policy or function"
        )
    return application(PolicyAuth(client, allow) if isinstance(allow, Policy) else ApplicationAuth(client, allow))
