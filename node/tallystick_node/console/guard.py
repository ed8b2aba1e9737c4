"""The check in front of every HTTP and WebSocket request of the console.

The printed link has a token, which is exchanged for a cookie. Browsers send a cookie of 127.0.0.1 to every port, so
also to servers of other users. Therefore all pages are below a random path, and the cookie is valid only for that path:
other servers don't know it, and never get the cookie. The path alone, which the address bar shows, opens nothing.
"""

from __future__ import annotations

import hmac
import secrets
from typing import Final

from starlette.datastructures import MutableHeaders
from starlette.requests import HTTPConnection
from starlette.responses import HTMLResponse, PlainTextResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from tallystick_node.console import nicegui_internals

_COOKIE: Final = "tallystick_console"
_USE_LINK: Final = "Open the link that `tallystick console` printed. Each start prints a new one."


class Guard:
    """ASGI middleware that admits only the browser that opened `link`, and only from the console's own pages.

    Attributes:
        prefix: the path below which the application must be mounted.
        link: the address with the token.
    """

    def __init__(self, app: ASGIApp, host: str, port: int) -> None:
        self._app = app
        self._host = host if port == 80 else f"{host}:{port}"  # as browsers write it
        self._origin = f"http://{self._host}"
        self._token = secrets.token_urlsafe(24)
        self._cookie = secrets.token_urlsafe(24)
        self._headers = _response_headers(self._host)
        self.prefix = f"/{secrets.token_urlsafe(12)}"
        self.link = f"{self._origin}/?token={self._token}"

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer a request here, or pass it on."""
        if scope["type"] == "lifespan":
            await self._app(scope, receive, send)
            return

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                message.setdefault("headers", [])
                headers = MutableHeaders(scope=message)
                headers.update(self._headers)
                # NiceGUI itself marks only some of its files as cacheable if it is mounted below a path.
                is_library = message["status"] == 200 and scope["path"].startswith(
                    f"{self.prefix}{nicegui_internals.PATH}/"
                )
                headers.setdefault("Cache-Control", "private, max-age=3600" if is_library else "no-store")
            await send(message)

        answer = self._own_answer(HTTPConnection(scope))
        if answer is None:
            # NiceGUI builds addresses of scripts from such a header, and no proxy is in front of the console.
            scope["headers"] = [header for header in scope["headers"] if not header[0].startswith(b"x-forwarded-")]
            await self._app(scope, receive, send_with_headers)
        elif scope["type"] == "websocket":
            await send({"type": "websocket.close"})  # status 403
        else:
            await answer(scope, receive, send_with_headers)

    def _own_answer(self, request: HTTPConnection) -> Response | None:
        """Return a refusal, or the answer to the link; None if the request may pass."""
        headers, path = request.headers, request.scope["path"]
        if headers.getlist("host") != [self._host]:  # DNS rebinding
            return _refusal(f"The console answers only at {self._origin}.")
        needs_origin = request.scope["type"] == "websocket" or request.scope["method"] not in ("GET", "HEAD")
        if (needs_origin or "origin" in headers) and headers.getlist("origin") != [self._origin]:
            return _refusal("Other pages may not call the console.")
        if path == "/" and _is_equal(request.query_params.get("token", ""), self._token):
            return self._exchange_token()
        if headers.get("sec-fetch-site", "none") not in ("none", "same-origin"):  # other ports are "same-site"
            return _refusal("Other pages may not call the console.")
        is_below_prefix = _is_equal(path[: len(self.prefix) + 1], f"{self.prefix}/")
        if not (is_below_prefix and _is_equal(request.cookies.get(_COOKIE, ""), self._cookie)):
            return _refusal("This browser is not signed in to this console.")
        return None

    def _exchange_token(self) -> Response:
        # After an HTTP redirect, a browser that came from another site or from a file would not send a strict cookie.
        response = HTMLResponse(redirect_page(f"{self.prefix}/"))
        response.set_cookie(_COOKIE, self._cookie, path=f"{self.prefix}/", httponly=True, samesite="strict")
        return response


def redirect_page(address: str) -> str:
    """Return a page that replaces itself with this address, also in the tab's history."""
    return (
        '<!doctype html><meta name="color-scheme" content="light dark"><link rel="icon" href="data:,">'
        f'<meta http-equiv="refresh" content="0;url={address}"><title>Tallystick</title>'
    )


def _response_headers(host: str) -> dict[str, str]:
    policy = (
        "default-src 'none'",
        "script-src 'self' 'unsafe-inline' 'unsafe-eval'",  # NiceGUI starts inline, and Vue compiles templates
        "script-src-attr 'none'",
        "style-src 'self' 'unsafe-inline'",
        "img-src 'self' data:",
        "font-src 'self' data:",
        f"connect-src 'self' ws://{host}",
        "base-uri 'none'",
        "form-action 'none'",
        "frame-ancestors 'none'",
    )
    return {
        "Content-Security-Policy": "; ".join(policy),
        "X-Frame-Options": "DENY",
        "X-Content-Type-Options": "nosniff",
        "Referrer-Policy": "no-referrer",
        "Cross-Origin-Opener-Policy": "same-origin",
        "Cross-Origin-Resource-Policy": "same-origin",
    }


def _refusal(sentence: str) -> Response:
    return PlainTextResponse(f"{sentence}\n{_USE_LINK}\n", status_code=403)


def _is_equal(given: str, secret: str) -> bool:
    return hmac.compare_digest(given.encode(errors="replace"), secret.encode())
