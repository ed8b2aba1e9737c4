"""Read and change the access rules, while other administrators may change them too."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterator, Callable
from typing import Final, NamedTuple

import orjson

from tallystick import Client, Conflict, Denied, Reason, Revision
from tallystick._folder.files import folder_from
from tallystick_node.access.rules import Grant, Right, Rules, parse_rules
from tallystick_node.cli.connection import Connection
from tallystick_node.cli.errors import CliError, ExitCode

ATTEMPTS: Final = 50
"""Attempts at a change while other administrators are faster."""

_PAUSE_MS: Final = 200


class Changed(NamedTuple):
    """The rules before and after a change, and their revision now. Rules without a document are `Rules()`."""

    before: Rules
    after: Rules
    revision: Revision


@contextlib.asynccontextmanager
async def open_client(connection: Connection) -> AsyncIterator[Client]:
    """Yield a client for the calls of `client.access`.

    Raises:
        CliError: the endpoint is a store in a folder, or a cluster without TLS.
    """
    if folder_from(connection.endpoints) is not None:
        raise CliError("a store in a folder has no access rules: only its owner can open the folder", ExitCode.REFUSED)
    async with connection.open() as client:
        try:
            yield client
        except Denied as error:
            if connection.tls is not None:
                raise
            raise CliError(
                "access rules need TLS: without it, no caller has an identity",
                ExitCode.REFUSED,
                "Start the nodes with tls_ca, tls_cert and tls_key. `tallystick certs` makes certificates.",
            ) from error


async def read_rules(client: Client) -> tuple[Rules | None, Revision]:
    """Return the newest rules, or None if there are none, and their revision."""
    found = await client.access.get()
    return (None if found.document is None else parse_rules(orjson.dumps(found.document))), found.revision


async def change_rules(client: Client, edit: Callable[[Rules], Rules]) -> Changed:
    """Replace the rules by what `edit` makes of them. Nothing is written if it returns equal rules.

    `edit` is called again if another administrator changes them first. If there are none yet, it gets rules in the mode
    `off` that make the caller an administrator.

    Raises:
        Conflict: `ACCESS_CONFLICT`, at each of `ATTEMPTS`.
        TallystickError: as `Access.set`.
    """
    attempts = 0
    while True:
        found, revision = await read_rules(client)
        start = found or Rules(grants=(Grant(((await client.access.whoami()).name,), (Right.ADMIN,)),))
        before, after = found or Rules(), edit(start)
        if after == start:
            return Changed(before, before, revision)
        try:
            return Changed(before, after, await client.access.set(after.to_json(), expected=revision))
        except Conflict as error:
            attempts += 1
            if error.reason is not Reason.ACCESS_CONFLICT or attempts == ATTEMPTS:
                raise
        await asyncio.sleep(secrets.randbelow(_PAUSE_MS) / 1000)


def run_change(connection: Connection, edit: Callable[[Rules], Rules]) -> Changed:
    """Connect, and change the rules as `change_rules` does."""

    async def change() -> Changed:
        async with open_client(connection) as client:
            return await change_rules(client, edit)

    return asyncio.run(change())
