"""`tallystick restore`: creates a new cluster from a backup, or from the data folder of a remaining node."""

from __future__ import annotations

import dataclasses
import os
import shlex
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

import click
from msgspec import Struct

from tallystick import Revision
from tallystick._common.encryption.store_keys import KEY_VARIABLE, RECOVERY_VARIABLE, check_folder_may_be_plain
from tallystick._common.printable import printable
from tallystick_node.access.rules import Mode
from tallystick_node.backups.access import KeptAccess
from tallystick_node.backups.keys import RestoreKeys, WouldDecryptError, restore_keys
from tallystick_node.backups.restore import Restored, RestoreId
from tallystick_node.backups.restore import restore as restore_folder
from tallystick_node.cli.backup_places import open_source
from tallystick_node.cli.errors import CliError, ExitCode
from tallystick_node.cli.key_options import recovery_key, store_key, with_store_keys
from tallystick_node.cli.output import pluralize, write_json
from tallystick_node.cli.serve import setting_options
from tallystick_node.cli.storage_access import master_key, storage_exit_code
from tallystick_node.cli.store_folder import new_restore_id, restore_store, show_restored, stopped_data
from tallystick_node.config.loading import load
from tallystick_node.config.settings import SETTINGS
from tallystick_node.config.values import NodeConfig
from tallystick_node.consensus.members import Member, Members
from tallystick_node.storage.encryption.errors import NoKeyError, WrongKeyError
from tallystick_node.storage.encryption.master_keys import MasterKey
from tallystick_node.storage.encryption.recovery_key import read_public_half
from tallystick_node.storage.errors import StorageError

_OWN_SETTINGS: Final = frozenset(
    {
        "node_id", "client_address", "peer_address", "advertise_client", "advertise_peer", "client_frames_address",
        "advertise_client_frames",
        "peer_frames_address", "advertise_peer_frames",
    }
)  # fmt: skip
"""Settings that differ between the nodes of a cluster."""


class _RestoreIdType(click.ParamType[RestoreId]):
    name = "ID"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> RestoreId:
        """Parse a restore id."""
        if isinstance(value, RestoreId):
            return value
        try:
            return RestoreId.parse(str(value))
        except ValueError as error:
            self.fail(str(error), param, ctx)


@click.command("restore", context_settings={"max_content_width": 120})
@click.argument("backup", type=click.Path())
@click.option(
    "--restore-id",
    type=_RestoreIdType(),
    help="Restore id printed by the restore of the first node; required for each other node.",
)
@click.option("--keep-tokens", is_flag=True, help="Keep the tokens of the backup, also those that were revoked later.")
@click.option(
    "--backup-key", metavar="SOURCE", help="Master key of BACKUP, if it is not the new node's encryption_key."
)
@click.option("--backup-recovery-key", metavar="FILE", help="Private half of the recovery key, which opens BACKUP too.")
@click.option("--decrypt", is_flag=True, help="Make a plain folder of an encrypted BACKUP.")
@click.option("--json", "as_json", is_flag=True, help="JSON output, for programs.")
@click.option(
    "--config",
    "config_file",
    type=click.Path(dir_okay=False, path_type=Path),
    envvar="TALLYSTICK_CONFIG",
    help="TOML file with the settings of the new node.",
)
@click.option(
    "--store",
    type=click.Path(file_okay=False, path_type=Path),
    help="Restore into this folder, for tallystick.connect(FOLDER). No other settings are needed.",
)
@setting_options
def restore(
    backup: str,
    restore_id: RestoreId | None,
    config_file: Path | None,
    store: Path | None,
    *,
    keep_tokens: bool,
    backup_key: str | None,
    backup_recovery_key: str | None,
    decrypt: bool,
    as_json: bool,
    **flags: object,
) -> None:
    """Create the data folder of a node from a backup.

    BACKUP is a file or s3:// URL made by `tallystick backup`, the folder of a store that no program is using, or the
    data folder of a stopped node. If you name a folder or s3://BUCKET/PREFIX with several backups, the newest is used.

    Give the same settings that `tallystick serve` will run the node with. The data folder must be empty, and the
    cluster id must be new. For a cluster of several nodes, name all of them with --member, and run this command for
    each node with the same BACKUP.

    Runs and schedules of workflows stay on hold until you run `tallystick run resume`. Access rules are restored
    without their tokens, and a store in a folder gets no rules. If the backup has none, a node with TLS gets the
    enforced rules of a new cluster, and needs --access-admin.

    A node's folder is encrypted if the settings have encryption_key. A store's folder is encrypted if
    TALLYSTICK_STORE_KEY is set.

    \b
    Examples:
      tallystick restore backup.tar --store ./restored
      tallystick restore backup.tar --config node.toml
    """
    if keep_tokens and store is not None:
        raise CliError("a store in a folder has no access rules and no tokens", ExitCode.USAGE, "Remove --keep-tokens.")
    given = {name: value for name, value in flags.items() if value is not None and value != ()}
    keys = _KeyOptions(backup_key, backup_recovery_key, decrypt)
    with open_source(backup) as (location, path), stopped_data(path) as source:
        if store is not None:
            _restore_store(source, store, given, keys, as_json=as_json)
        else:
            config = load(given, os.environ, config_file)
            restored = _restore_node(source, restore_id, config, keys, keep_tokens=keep_tokens)
            _show(restored, config, as_json=as_json)
            if not as_json and restore_id is None:
                options = [*keys.words, *(["--keep-tokens"] if keep_tokens else [])]
                _show_next(location, restored, config, {**given, "config": config_file}, options)


def _restore_store(source: Path, store: Path, given: Mapping[str, object], keys: _KeyOptions, *, as_json: bool) -> None:
    if given:
        raise CliError("--store takes no settings of a node", ExitCode.USAGE, f"Remove {next(_flags(given))}.")
    try:
        restored = restore_store(source, store, keys.for_store(source))
    except StorageError as error:
        raise CliError(str(error), storage_exit_code(error)) from error
    if as_json:
        write_json({"store": str(store), **_record(restored)})
    else:
        click.echo(printable(f"Restored into {store}: {_content(restored)}."))
        show_restored(restored, store)


def _restore_node(
    source: Path, restore_id: RestoreId | None, config: NodeConfig, keys: _KeyOptions, *, keep_tokens: bool
) -> Restored:
    if config.join:
        raise CliError(
            "a restored node starts a new cluster, but the setting join is on",
            ExitCode.USAGE,
            "Remove the setting join.",
        )
    members = Members.of(Member(each.node_id, each.client_endpoint, each.peer_endpoint) for each in config.members)
    chosen = restore_id or new_restore_id()
    kept = KeptAccess.ALL if keep_tokens else KeptAccess.WITHOUT_TOKENS
    try:
        return restore_folder(
            source,
            config.data_folder,
            chosen,
            cluster_id=config.cluster_id,
            node_id=config.node_id,
            members=members,
            kept=kept,
            admins=None if config.tls is None else config.access_admins,
            keys=keys.for_node(source, config),
        )
    except StorageError as error:
        raise CliError(str(error), storage_exit_code(error)) from error


def _show(restored: Restored, config: NodeConfig, *, as_json: bool) -> None:
    if config.tls is None and restored.access is not None and restored.access.mode is Mode.ENFORCE:
        click.echo("The backup has enforced access rules: start the node with TLS, or it serves nobody.", err=True)
    if config.tls is not None and restored.access is None:
        click.echo(
            "The backup has no access rules, so only access_admins have rights: see `tallystick access grant`.",
            err=True,
        )
    if as_json:
        node = {"cluster_id": config.cluster_id, "node_id": config.node_id, "data_folder": str(config.data_folder)}
        write_json({"restore_id": str(restored.id), **node, **_record(restored)})
        return
    where = f"node {config.node_id} of cluster {config.cluster_id} in {config.data_folder}"
    click.echo(printable(f"Restored {where}: {_content(restored)}."))
    show_restored(restored)


def _record(restored: Restored) -> dict[str, object]:
    return {
        "revision": str(Revision(restored.id.group, restored.position)),
        "agents": restored.agents,
        "documents": restored.has_documents,
        "holds_runs": restored.holds_runs,
        "old_cluster_id": restored.old_cluster_id,
        "access": None if restored.access is None else dataclasses.asdict(restored.access),
    }


def _content(restored: Restored) -> str:
    revision = Revision(restored.id.group, restored.position)
    documents = "with" if restored.has_documents else "without"
    return f"revision {revision}, {pluralize(restored.agents, 'agent')}, {documents} documents"


def _show_next(
    location: str, restored: Restored, config: NodeConfig, given: Mapping[str, object], options: list[str]
) -> None:
    """Print the next steps, as commands."""
    others = [member for member in config.members if member.node_id != config.node_id]
    if others:
        click.echo("\nRestore the other nodes from the same backup, each on its machine, before you start any of them:")
    for member in others:
        endpoints = {"client_address": member.client_endpoint, "peer_address": member.peer_endpoint}
        own = {"node_id": member.node_id} | {name: endpoint for name, endpoint in endpoints.items() if name in given}
        shared = {name: value for name, value in given.items() if name not in _OWN_SETTINGS}
        words = ["restore", location, "--restore-id", str(restored.id), *_flags({**shared, **own})]
        words += options
        click.echo(printable(f"  {shlex.join(['tallystick', *words])}"))
    click.echo(f"\nThen start {'each node' if others else 'the node'} with its settings:")
    click.echo(printable(f"  {shlex.join(['tallystick', 'serve', *_flags(given)])}"))


def _flags(given: Mapping[str, object]) -> Iterator[str]:
    """Return settings and their file as command-line options."""
    if file := given.get("config"):
        yield from ("--config", str(file))
    for setting in SETTINGS:
        value = given.get(setting.name)
        if isinstance(value, bool):
            yield setting.flag if value else f"--no-{setting.name.replace('_', '-')}"
        elif value is not None:
            for each in value if isinstance(value, tuple) else (value,):
                yield from (setting.flag, str(each))


class _KeyOptions(Struct, frozen=True):
    """The options of the command. Methods raise `CliError`, `ConfigError` or `StorageError`."""

    backup_key: str | None
    backup_recovery_key: str | None
    decrypt: bool

    @property
    def words(self) -> list[str]:
        """The options as they are typed."""
        words = ["--backup-key", self.backup_key] if self.backup_key else []
        words += ["--backup-recovery-key", self.backup_recovery_key] if self.backup_recovery_key else []
        return [*words, "--decrypt"] if self.decrypt else words

    def for_node(self, source: Path, config: NodeConfig) -> RestoreKeys:
        """Open the keys for the restore of a node."""
        settings = {"encryption_key": config.encryption_key, "encryption_old_key": config.encryption_old_key}
        own = [master_key(name, location) for name, location in settings.items() if location is not None]
        recovery = [] if config.recovery_key is None else [read_public_half(config.recovery_key)]
        return self._open(source, own, [*own[:1], *recovery], "encryption_key")

    def for_store(self, source: Path) -> RestoreKeys:
        """Open the keys for the restore of a store in a folder."""
        wrapping = store_key()
        if KEY_VARIABLE not in os.environ and not self.decrypt:
            check_folder_may_be_plain()
        if wrapping and (recovery := os.environ.get(RECOVERY_VARIABLE)):
            wrapping.append(read_public_half(Path(recovery)))
        return self._open(source, [], wrapping, KEY_VARIABLE)

    def _open(self, source: Path, own: list[MasterKey], wrapping: list[MasterKey], setting: str) -> RestoreKeys:
        if self.decrypt and wrapping:
            raise CliError(f"--decrypt makes a plain folder, but {setting} is set", ExitCode.USAGE, "Remove one.")
        given = [master_key("--backup-key", self.backup_key)] if self.backup_key else []
        given += [recovery_key(self.backup_recovery_key)] if self.backup_recovery_key else []
        try:
            return restore_keys(source, with_store_keys([*given, *own]), wrapping, decrypt=self.decrypt)
        except WouldDecryptError as error:
            raise CliError(str(error), ExitCode.USAGE, f"Set {setting}, or add --decrypt.") from error
        except (NoKeyError, WrongKeyError) as error:
            code = ExitCode.USAGE if isinstance(error, NoKeyError) else ExitCode.REFUSED
            raise CliError(str(error), code, "Name its key with --backup-key or --backup-recovery-key.") from error
