"""`tallystick http`: serves the HTTP and JSON API."""

from __future__ import annotations

import asyncio
import importlib.util
import ipaddress
import re
import secrets
import socket
import ssl
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

import tallystick
from tallystick._common.extras import install_advice
from tallystick._common.text_files import marked_encoding
from tallystick._connection.folder.files import folder_from
from tallystick._util.server_signals import stopped_by_signals
from tallystick_node.cli.connection import Connection, connection_options
from tallystick_node.cli.errors import CliError, ExitCode
from tallystick_node.host.system import raise_open_files_limit

if TYPE_CHECKING:
    from tallystick.http.auth import BearerAuth

_FILE: Final = click.Path(exists=True, dir_okay=False, path_type=Path)
_SECRET: Final = re.compile(r"[!-~]{16,1024}")
_ORIGIN: Final = re.compile(r"https?://[a-z0-9.:\[\]-]+")
_REACHED_AS_LOCALHOST: Final = ("127.0.0.1", "[::1]", "0.0.0.0", "[::]")  # noqa: S104 - these are only compared
_BACKLOG: Final = 2048
_LOOK_S: Final = 0.1
_GRACE_S: Final = 2.0
"""Time that requests have for their answers when the server stops."""


@click.command()
@click.option("--host", default="127.0.0.1", show_default=True, help="Address to listen on.")
@click.option(
    "--port",
    type=click.IntRange(0, 65535),
    default=7480,
    show_default=True,
    metavar="PORT",
    help="Port; 0 takes a free one.",
)
@click.option("--allow-remote", is_flag=True, help="Allow a --host that other machines can reach.")
@click.option(
    "--allow-host",
    "names",
    multiple=True,
    metavar="NAME[:PORT]",
    help="Also answer to this host name, as a proxy sends it. May be repeated.",
)
@click.option(
    "--allow-origin",
    "origins",
    multiple=True,
    metavar="URL",
    help="Let pages of this origin call the server. May be repeated.",
)
@click.option(
    "--secret-file", type=_FILE, help="File with the secret that callers need.  [default: a new one is printed]"
)
@click.option("--forward-tokens", is_flag=True, help="Act with each caller's token, and have no rights of its own.")
@click.option("--https-cert", type=_FILE, help="PEM file of the certificate to serve HTTPS with.")
@click.option("--https-key", type=_FILE, help="PEM file of that certificate's private key.")
@click.option("--actor", default="http", show_default=True, help="Author of writes.")
@connection_options
def http(
    connection: Connection,
    host: str,
    port: int,
    names: Sequence[str],
    origins: Sequence[str],
    secret_file: Path | None,
    https_cert: Path | None,
    https_key: Path | None,
    actor: str,
    *,
    allow_remote: bool,
    forward_tokens: bool,
) -> None:
    """Serve the HTTP and JSON API until SIGTERM or Ctrl-C.

    Callers send the server's secret as a bearer token, and then have the same rights as this command. If --endpoints
    names a folder without a store, the server creates the store.
    """
    if not all(importlib.util.find_spec(name) for name in ("fastapi", "uvicorn")):
        raise CliError("`http` needs the extra [http]", ExitCode.REFUSED, f"To install it, {install_advice('http')}.")
    from tallystick.http.auth import ForwardedTokenAuth, SecretAuth

    if forward_tokens:
        _check_forwarding(connection, secret_file)
    _check_certificate(https_cert, https_key)
    origins = [_origin(each) for each in origins]
    secret = secrets.token_urlsafe(24) if secret_file is None else _read_secret(secret_file)
    raise_open_files_limit()
    with _listen(host, port, allow_remote=allow_remote) as listener:
        address, port = listener.getsockname()[:2]
        shown = f"[{address}]" if ":" in address else address
        hosts = None if allow_remote and not names else _hosts((shown, "localhost", *names), port)
        lines = [f"The API is at {'https' if https_cert else 'http'}://{_name_for_pages(shown, origins)}:{port}"]
        auth: BearerAuth
        if forward_tokens:
            auth = ForwardedTokenAuth(lambda token: _connect(connection, actor, token), hosts, origins)
        else:
            auth = SecretAuth(_connect(connection, actor, connection.token_file), secret, hosts, origins)
            lines += [] if secret_file else [f"Send this header with each request: Authorization: Bearer {secret}"]
        if allow_remote and https_cert is None:
            click.echo("warning: tokens arrive unencrypted; use --https-cert, or a proxy with HTTPS", err=True)
        click.echo("\n".join(lines))  # Connections wait in the socket's queue until the server has started.
        _serve(auth, listener, https_cert, https_key)


for _option in http.params:
    if isinstance(_option, click.Option) and _option.name == "as_json":
        _option.hidden = True  # it prints only the address


def _serve(auth: BearerAuth, listener: socket.socket, cert: Path | None, key: Path | None) -> None:
    import uvicorn
    import uvloop

    from tallystick.http.app import application

    # The log has no addresses, since those name agents.
    config = uvicorn.Config(
        application(auth),
        log_level="error",
        access_log=False,
        proxy_headers=False,
        server_header=False,
        lifespan="off",
        ws="none",
        backlog=_BACKLOG,
        ssl_certfile=cert,
        ssl_keyfile=key,
    )
    server = uvicorn.Server(config)

    async def close_connections() -> None:
        """Close the streams when the server stops, since it would wait for them. Their readers connect again."""
        while not server.should_exit:  # noqa: ASYNC110 - Uvicorn has only this flag
            await asyncio.sleep(_LOOK_S)
        await asyncio.sleep(_GRACE_S)
        for connection in list(server.server_state.connections):
            connection.transport.abort()

    async def serve() -> None:
        closing = asyncio.create_task(close_connections())
        try:
            await server.serve([listener])
        finally:
            closing.cancel()
            await auth.close()

    with stopped_by_signals(server):
        uvloop.run(serve())


def _connect(connection: Connection, actor: str, token: str | Path | None) -> tallystick.Client:
    return tallystick.connect(
        connection.endpoints,
        namespace=connection.namespace,
        consistency=connection.consistency,
        timeout_s=connection.timeout_s,
        tls=connection.tls,
        token=token if folder_from(connection.endpoints) is None else None,  # The variable may be set for a cluster.
        actor=actor,
        observe=False,
    )


def _check_forwarding(connection: Connection, secret_file: Path | None) -> None:
    if connection.tls is None or folder_from(connection.endpoints) is not None:
        raise CliError(
            "--forward-tokens needs a cluster with TLS",
            ExitCode.USAGE,
            "Give --tls-ca, and the token_address of each node as --endpoints.",
        )
    if connection.tls.cert is not None or connection.token_file is not None or secret_file is not None:
        raise CliError(
            "with --forward-tokens the server has no identity and no secret of its own",
            ExitCode.USAGE,
            "Leave out --tls-cert, --tls-key, --token-file and --secret-file, and unset their variables.",
        )


def _check_certificate(cert: Path | None, key: Path | None) -> None:
    if (cert is None) != (key is None):
        raise CliError("--https-cert and --https-key must be given together", ExitCode.USAGE)
    try:
        if cert is not None:
            ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(cert, key, password="")
    except OSError:
        raise CliError(
            f"{cert} and {key} are not a certificate and its unencrypted key in PEM", ExitCode.USAGE
        ) from None


def _read_secret(path: Path) -> str:
    content = path.read_bytes()
    secret = content.decode(marked_encoding(content), errors="replace").strip()
    if not _SECRET.fullmatch(secret):
        raise CliError(
            f"{path} must have one line of 16 to 1,024 ASCII characters without spaces",
            ExitCode.USAGE,
            "`openssl rand -hex 24` prints such a secret.",
        )
    return secret


def _origin(text: str) -> str:
    origin = text.strip().lower().removesuffix("/")
    if not _ORIGIN.fullmatch(origin):
        raise CliError(
            f"--allow-origin needs a scheme and a host, as in http://localhost:5173, not {text!r}", ExitCode.USAGE
        )
    return origin.removesuffix(":443" if origin.startswith("https") else ":80")  # as browsers write it


def _name_for_pages(address: str, origins: Sequence[str]) -> str:
    """Return the host to print. To a page on localhost, 127.0.0.1 is another site, which gets no cookie."""
    has_local_page = any(re.fullmatch(r"https?://localhost(:\d+)?", origin) for origin in origins)
    return "localhost" if has_local_page and address in _REACHED_AS_LOCALHOST else address


def _hosts(names: Sequence[str], port: int) -> set[str]:
    return {form for name in names for form in (name.lower(), f"{name.lower()}:{port}")}


def _listen(host: str, port: int, *, allow_remote: bool) -> socket.socket:
    try:
        family, *_, address = socket.getaddrinfo(host.strip("[]"), port, type=socket.SOCK_STREAM)[0]
        if not (allow_remote or ipaddress.ip_address(address[0]).is_loopback):
            raise CliError(f"other machines can reach {host}", ExitCode.USAGE, "If you want that, add --allow-remote.")
        return socket.create_server(address[:2], family=family, backlog=_BACKLOG)
    except OSError as error:
        raise CliError(
            f"cannot listen on port {port} of {host}: {error.strerror}",
            ExitCode.UNAVAILABLE,
            "Choose another --host or --port.",
        ) from None
