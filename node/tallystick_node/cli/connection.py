"""Options of all commands that connect to a cluster, and the connection made from them."""

from __future__ import annotations

import asyncio
import functools
import re
import sys
from collections.abc import AsyncIterable, Callable, Iterable, Mapping, Sequence
from copy import replace
from pathlib import Path
from typing import Any, Final

import click
from msgspec import Struct, field

import tallystick
from tallystick._common.printable import printable
from tallystick._connection.endpoint import DEFAULT_ENDPOINTS
from tallystick._connection.folder.files import folder_from, is_store
from tallystick.schemas import SchemaKnowledge
from tallystick_node.cli.errors import CliError, ExitCode
from tallystick_node.cli.python_objects import load_upcasters

MAIN: Final = "main"
"""Default branch."""
ACTOR: Final = "cli"
"""Default author of writes."""

_NOTICE_S: Final = 1.0
_COMPLETE_S: Final = 2.0
_COMPLETED: Final = 200
_SHELL_WORD: Final = re.compile(r"[\w@%+=:,./-]+")
"""Names that are safe on a command line: bash inserts a completion without quotes."""

_FILE = click.Path(exists=True, dir_okay=False, path_type=Path)


class Connection(Struct, frozen=True):
    """Options for the client and its output."""

    endpoints: str
    endpoints_given: bool
    namespace: str
    consistency: tallystick.Consistency
    timeout_s: float
    tls: tallystick.TLS | None
    as_json: bool
    schemas: tuple[SchemaKnowledge, ...] = ()
    token_file: Path | None = None
    options: Mapping[str, Any] = field(default_factory=dict)

    def with_options(self, **options: Any) -> Connection:
        """Return a copy whose clients get these further arguments of `tallystick.connect`."""
        return replace(self, options={**self.options, **options})

    def knowing(self, schemas: Iterable[SchemaKnowledge]) -> Connection:
        """Return a copy with this knowledge of schemas, such as upcasters."""
        return replace(self, schemas=tuple(schemas))

    def open(self, *, actor: str = ACTOR) -> tallystick.Client:
        """Return a client, for `async with`. `actor` is the author of its writes."""
        client = self._open(self.endpoints, self.consistency, actor=actor, pinned=False)
        is_for_person = sys.stderr.isatty() or not self.endpoints_given
        if is_for_person and self.timeout_s > _COMPLETE_S and folder_from(self.endpoints) is None:
            trying = f"trying for {self.timeout_s:g} s"
            asyncio.get_running_loop().call_later(_NOTICE_S, self.notice_if_unreachable, client, trying)
        return client

    def notice_if_unreachable(self, client: tallystick.Client, trying: str) -> None:
        """Say why the command is silent. It keeps trying, since the nodes may be starting."""
        calls = client._calls  # noqa: SLF001
        if not calls.closed and not any(endpoint.is_connected() for endpoint in calls.endpoints.all()):
            click.echo(
                f"no node answers at {printable(self.endpoints)} yet; {trying}. `tallystick dev` starts a cluster.",
                err=True,
            )

    def open_shared(self, *, actor: str) -> tallystick.Client:
        """Return a client for unrelated requests: its writes don't record its reads, and it may stay unused."""
        return self._open(self.endpoints, self.consistency, actor=actor, pinned=False, observe=False)

    def open_for_worker(self, *, actor: str) -> tallystick.Client:
        """Return a client as a program has it: if its folder has no store yet, it creates one."""
        return self._open(self.endpoints, self.consistency, actor=actor, pinned=False, create=True)

    def open_node(self, endpoint: str) -> tallystick.Client:
        """Return a client that uses only this node. Its reads see everything that its session has seen."""
        return self._open(endpoint, tallystick.Consistency.SESSION, actor="", pinned=True)

    def _open(
        self,
        endpoints: str,
        consistency: tallystick.Consistency,
        *,
        actor: str,
        pinned: bool,
        observe: bool = True,
        create: bool = False,
    ) -> tallystick.Client:
        folder = folder_from(endpoints)
        if folder is not None and not create and not is_store(folder):
            raise CliError(
                f"there is no store in {folder}",
                ExitCode.REFUSED,
                "Check the path. The first program creates the store.",
            )
        if self.token_file is not None and folder is None and self.tls is None:
            raise CliError("a token is sent only over TLS: add --tls-ca", ExitCode.USAGE)
        return tallystick.connect(
            endpoints,
            namespace=self.namespace,
            consistency=consistency,
            timeout_s=self.timeout_s,
            tls=self.tls,
            token=self.token_file if folder is None else None,  # the variable may be set for a cluster
            actor=actor,
            schemas=self.schemas,
            **{"pinned": pinned, "observe": observe, **self.options},
        )


def completer(
    names: Callable[[tallystick.Client, str], AsyncIterable[str]],
) -> Callable[[click.Context, click.Parameter, str], list[str]]:
    """Return a shell completion that asks the cluster of the options typed so far. It offers nothing after an error.

    Args:
        names: lists the candidates; it gets the typed prefix to narrow its request.
    """

    async def ask(given: Mapping[str, Any], prefix: str) -> list[str]:
        connection = Connection(
            endpoints=given.get("endpoints") or DEFAULT_ENDPOINTS,
            endpoints_given=True,
            namespace=given.get("namespace") or "default",
            consistency=tallystick.Consistency.LOCAL,
            timeout_s=_COMPLETE_S,
            tls=_tls(given.get("tls_ca"), given.get("tls_cert"), given.get("tls_key")),
            as_json=False,
            token_file=given.get("token_file"),
        )
        found: list[str] = []
        async with connection.open() as client:
            async for name in names(client, prefix):
                if name.startswith(prefix) and _SHELL_WORD.fullmatch(name):
                    found.append(name)
                if len(found) == _COMPLETED:
                    break
        return found

    def complete(ctx: click.Context, _parameter: click.Parameter, prefix: str) -> list[str]:
        try:
            return asyncio.run(ask(ctx.params, prefix))
        except tallystick.TallystickError, CliError, OSError:
            return []

    return complete


complete_agent: Final = completer(lambda client, prefix: (info.name async for info in client.agents(prefix=prefix)))
AGENT: Final = click.argument("name", metavar="AGENT", shell_complete=complete_agent)
branch_option: Final = click.option(
    "--branch", default=MAIN, show_default=True, metavar="NAME", help="Branch of the agent."
)

_OPTIONS: Final = (
    click.option(
        "-e", "--endpoints", "--endpoint", envvar="TALLYSTICK_ENDPOINTS", metavar="HOST:PORT,...",
        help="Addresses of the nodes, or the folder of a store, such as ./agents.  "
        f"[default: {DEFAULT_ENDPOINTS}]",
    ),
    click.option(
        "-n", "--namespace", default="default", show_default=True, envvar="TALLYSTICK_NAMESPACE",
        shell_complete=completer(lambda client, _: client.namespaces()), help="Namespace of the agents and contexts.",
    ),
    click.option(
        "--consistency", type=click.Choice([str(one) for one in tallystick.Consistency]),
        default="linearizable", show_default=True, help="How fresh reads must be. Weaker levels may return older data.",
    ),
    click.option(
        "--timeout", "timeout_s", type=click.FloatRange(0.1, 3600), default=10.0, show_default=True,
        metavar="SECONDS", envvar="TALLYSTICK_TIMEOUT", help="How long to keep trying each call.",
    ),
    click.option("--tls-ca", type=_FILE, envvar="TALLYSTICK_TLS_CA",
                 help="PEM file of the CA that signed the nodes' certificates."),
    click.option("--tls-cert", type=_FILE, envvar="TALLYSTICK_TLS_CERT", help="PEM file of the client's certificate."),
    click.option("--tls-key", type=_FILE, envvar="TALLYSTICK_TLS_KEY", help="PEM file of the client's private key."),
    click.option("--token-file", type=click.Path(readable=False, path_type=Path), envvar="TALLYSTICK_TOKEN_FILE",
                 metavar="FILE", help="File with a token or JWT, in place of a certificate. Needs --tls-ca."),
    click.option("--json", "as_json", is_flag=True, help="JSON output, for programs."),
)  # fmt: skip


def connection_options[R](command: Callable[..., R]) -> Callable[..., R]:
    """Add the connection options to a command, which gets a `Connection` as its first argument."""

    @functools.wraps(command)
    def with_connection(
        *args: object,
        endpoints: str | None,
        namespace: str,
        consistency: str,
        timeout_s: float,
        tls_ca: Path | None,
        tls_cert: Path | None,
        tls_key: Path | None,
        token_file: Path | None,
        as_json: bool,
        **kwargs: object,
    ) -> R:
        connection = Connection(
            endpoints=endpoints or DEFAULT_ENDPOINTS,
            endpoints_given=endpoints is not None,
            namespace=namespace,
            consistency=tallystick.Consistency(consistency),
            timeout_s=timeout_s,
            tls=_tls(tls_ca, tls_cert, tls_key),
            as_json=as_json,
            token_file=token_file,
        )
        return command(connection, *args, **kwargs)

    made: Callable[..., R] = with_connection
    for option in reversed(_OPTIONS):
        made = option(made)
    return made


def upcasters_option[R](command: Callable[..., R]) -> Callable[..., R]:
    """Add `--with` to a command that may write states of an older schema version. Goes below `connection_options`."""

    @functools.wraps(command)
    def with_upcasters(connection: Connection, *args: object, known: Sequence[str], **kwargs: object) -> R:
        schemas = [part for text in known for part in load_upcasters(text)]
        return command(connection.knowing(schemas), *args, **kwargs)

    return click.option(
        "--with", "known", metavar="MODULE[:NAME]", multiple=True,
        help="Python module with upcasters, for states of an older schema version. May be repeated.",
    )(with_upcasters)  # fmt: skip


def _tls(ca: Path | None, cert: Path | None, key: Path | None) -> tallystick.TLS | None:
    if ca is None and (cert or key):
        raise CliError("--tls-ca is missing: name the CA that signed the nodes' certificates", ExitCode.USAGE)
    if (cert is None) != (key is None):
        raise CliError("--tls-cert and --tls-key must be given together", ExitCode.USAGE)
    return None if ca is None else tallystick.TLS(ca=ca, cert=cert, key=key)
