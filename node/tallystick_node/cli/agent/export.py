"""`tallystick agent export`: writes a log to a file that can be verified without a node."""

from __future__ import annotations

import asyncio
import sys
from contextlib import aclosing
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

import click

from tallystick._common.printable import one_line
from tallystick.history.export import export, why_not_plain
from tallystick.history.export_format import Sign
from tallystick_node.cli.connection import AGENT, Connection, branch_option, connection_options
from tallystick_node.cli.errors import CliError, ExitCode
from tallystick_node.cli.output import size, write_json
from tallystick_node.cli.whole_file import replacing

if TYPE_CHECKING:
    from tallystick_node.storage.encryption.encrypted_file import Encryptor

_REPORT_EVERY_BYTES = 1024 * 1024


def _load_sign(key: Path) -> Sign:
    # imported here, since every `agent` command loads this module, and few sign
    from tallystick_node.cli.signing_keys import load_sign

    return load_sign(key)


def _encryptor(encryption_key: str | None, recovery_file: str | None) -> Encryptor:
    # imported here for the same reason
    from tallystick_node.cli.key_options import recovery_key
    from tallystick_node.cli.storage_access import master_key, storage_failures
    from tallystick_node.storage.encryption.data_keys import DataKey
    from tallystick_node.storage.encryption.encrypted_file import Encryptor

    with storage_failures():
        masters = [] if encryption_key is None else [master_key("--encryption-key", encryption_key)]
        masters += [] if recovery_file is None else [recovery_key(recovery_file)]
        return Encryptor(DataKey.new(masters, datetime.now(UTC)))


@click.command("export")
@AGENT
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@click.option(
    "--sign",
    "key",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="PEM file of an Ed25519 private key to sign with.",
)
@click.option(
    "--encryption-key",
    metavar="SOURCE",
    envvar="TALLYSTICK_ENCRYPTION_KEY",
    help="Encrypt the file with this master key, such as file:master.key.",
)
@click.option(
    "--recovery-key",
    "recovery_file",
    metavar="FILE",
    envvar="TALLYSTICK_RECOVERY_KEY",
    help="Encrypt the file with this recovery key. Its public half is enough.",
)
@click.option("--plain", is_flag=True, help="Write a plain file even if the cluster or store is encrypted.")
@click.option("--overwrite", is_flag=True, help="Overwrite the file if it exists.")
@branch_option
@connection_options
def export_log(
    connection: Connection,
    name: str,
    branch: str,
    file: Path,
    key: Path | None,
    *,
    encryption_key: str | None,
    recovery_file: str | None,
    plain: bool,
    overwrite: bool,
) -> None:
    """Export an agent's log to a file.

    `tallystick verify export` can check the file without a cluster. FILE appears only when it is complete. It is
    encrypted if you give a key. Without a key, you need --plain if the data is encrypted, or if you lack the right
    `status` to find that out.
    """
    if file.exists() and not overwrite:
        raise CliError(f"{file} exists", ExitCode.REFUSED, "Choose another name, or add --overwrite.")
    sign = _load_sign(key) if key is not None else None
    is_plain = encryption_key is None and recovery_file is None
    if plain and not is_plain:
        advice = "Remove --plain, or the key from the options and from the environment."
        raise CliError("--plain is given together with a key", ExitCode.USAGE, advice)
    if is_plain and not plain:
        asyncio.run(_check_is_plain(connection))
    encryptor = None if is_plain else _encryptor(encryption_key, recovery_file)
    lines = asyncio.run(_export(connection, name, branch, file, sign, encryptor))
    size_bytes = file.stat().st_size
    if connection.as_json:
        write_json({"agent": name, "file": str(file), "records": lines - 2, "size_bytes": size_bytes})
    else:
        click.echo(one_line(f"{name}: {lines - 2} records, {size(size_bytes)}, in {file}"))


async def _export(
    connection: Connection, name: str, branch: str, file: Path, sign: Sign | None, encryptor: Encryptor | None
) -> int:
    lines = size_bytes = reported_bytes = 0
    with replacing(file) as out:
        async with (
            connection.open() as client,
            aclosing(export(client.agent(name, branch=branch), sign=sign)) as written,
        ):
            async for line in written:
                out.write(line if encryptor is None else encryptor.update(line))
                lines += 1
                size_bytes += len(line)
                if sys.stderr.isatty() and size_bytes - reported_bytes > _REPORT_EVERY_BYTES:
                    reported_bytes = size_bytes
                    click.echo(f"\r\x1b[K{size(size_bytes)}", err=True, nl=False)
            if encryptor is not None:
                out.write(encryptor.finish())
    return lines


async def _check_is_plain(connection: Connection) -> None:
    async with connection.open() as client:
        if why := await why_not_plain(client.statuses, client.status):
            advice = "Encrypt it with --recovery-key or --encryption-key, or add --plain."
            raise CliError(f"the export would be plain, but {why}", ExitCode.REFUSED, advice)
