"""`tallystick keys open`: decrypts a backup, a file of an archive, or an export."""

from __future__ import annotations

import sys
import tempfile
from collections.abc import Generator
from contextlib import closing
from pathlib import Path

import click

from tallystick_node.cli.errors import CliError, ExitCode
from tallystick_node.cli.keys.file_keys import FileKeys, is_encrypted_file
from tallystick_node.cli.keys.options import key_options
from tallystick_node.cli.whole_file import replacing
from tallystick_node.storage.encryption.encrypted_file import PIECE_BYTES, EncryptedFileDamagedError
from tallystick_node.storage.encryption.master_keys import MasterKey
from tallystick_node.storage.errors import BackupDamagedError


@click.command("open")
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.argument("output", type=click.Path(dir_okay=False, path_type=Path), required=False)
@click.option("--overwrite", is_flag=True, help="Overwrite OUTPUT if it exists.")
@key_options
def open_file(file: Path, output: Path | None, masters: list[MasterKey], *, overwrite: bool) -> None:
    """Decrypt a backup, a file of an archive, or an export.

    Needs the master key or the private half of the recovery key. OUTPUT appears only when it is complete. Without it
    the content goes to stdout, where it ends early if FILE is damaged: check the exit code. A backup needs OUTPUT.
    """
    if output is not None and output.exists() and not overwrite:
        raise CliError(f"{output} exists", ExitCode.REFUSED, "Choose another name, or add --overwrite.")
    keys = FileKeys(masters)
    try:
        with closing(_content(file, keys) if is_encrypted_file(file) else _backup(file, output, keys)) as parts:
            if output is None:
                sys.stdout.buffer.writelines(parts)
                return
            with replacing(output) as out:
                out.writelines(parts)
    except EncryptedFileDamagedError as error:
        raise CliError(str(error), ExitCode.CORRUPT) from error


def _content(file: Path, keys: FileKeys) -> Generator[bytes, None, None]:
    with file.open("rb") as source, keys.decrypt(source, file) as content:
        yield from iter(lambda: content.read(PIECE_BYTES), b"")


def _backup(file: Path, output: Path | None, keys: FileKeys) -> Generator[bytes, None, None]:
    # imported here, since every command that takes a key loads this module
    from tallystick_node.backups.file import read_info
    from tallystick_node.backups.keys import source_keys
    from tallystick_node.backups.restore import write_plain

    try:
        read_info(file)
    except BackupDamagedError:
        raise CliError(f"{file} is not encrypted, or its first bytes are damaged", ExitCode.REFUSED) from None
    data_keys = source_keys(file, keys.masters)
    if data_keys is None:
        raise CliError(f"{file} is a backup that is not encrypted", ExitCode.REFUSED)
    if output is None:
        raise CliError(f"{file} is a backup", ExitCode.USAGE, "Name a file for OUTPUT: it is decrypted next to that.")
    with tempfile.TemporaryDirectory(prefix=f".{output.name}.", dir=output.parent) as folder:
        yield from write_plain(file, Path(folder), data_keys)
