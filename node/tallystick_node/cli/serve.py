"""`tallystick serve`: runs one node until SIGTERM or Ctrl-C."""

from __future__ import annotations

import asyncio
import functools
import logging
import os
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Final

import click
import uvloop

from tallystick._common.extras import install_advice
from tallystick_node.cli.errors import CliError, ExitCode
from tallystick_node.cli.grpc_log import log_grpc_messages
from tallystick_node.cli.storage_access import master_key, storage_exit_code
from tallystick_node.config.key_settings import key_variables
from tallystick_node.config.loading import load
from tallystick_node.config.settings import SETTINGS
from tallystick_node.config.tls_files import check_tls_files
from tallystick_node.config.values import ConfigError, NodeConfig
from tallystick_node.config.variable_checks import TEST_MACHINE, unknown_names
from tallystick_node.host.system import ParentExitedError, exit_with_parent, harden_process
from tallystick_node.runtime import logs
from tallystick_node.storage.encryption.errors import KeyUnavailableError
from tallystick_node.storage.encryption.node_keys import MasterKeys
from tallystick_node.storage.encryption.recovery_key import read_public_half
from tallystick_node.storage.errors import StorageError

log = logging.getLogger(__name__)

_VARIABLES_NAMED: Final = 20


def setting_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add an option for each setting. Values stay text, since `load` parses them like those of variables and files."""
    for setting in reversed(SETTINGS):
        default = "" if setting.default in (None, (), False) else f"  [default: {setting.default}]"
        text = setting.help + default
        if isinstance(setting.default, bool):
            flags = f"{setting.flag}/--no-{setting.flag.removeprefix('--')}"
            command = click.option(flags, setting.name, default=None, help=text)(command)
        else:
            command = click.option(
                setting.flag, setting.name, metavar=setting.metavar, multiple=setting.is_list, help=text
            )(command)
    return command


@click.command(context_settings={"max_content_width": 120})
@click.option(
    "--config",
    "config_file",
    type=click.Path(dir_okay=False, path_type=Path),
    envvar="TALLYSTICK_CONFIG",
    help='TOML file with the settings below, e.g. node_id = "a".',
)
@setting_options
@click.option("--exit-with-parent", type=int, metavar="PID", hidden=True)
def serve(config_file: Path | None, exit_with_parent: int | None, **flags: object) -> None:
    """Run one node until SIGTERM or Ctrl-C.

    You can give each setting as a flag (--node-id a), as an environment variable (TALLYSTICK_NODE_ID=a), or as a line
    of the --config file (node_id = "a"). Flags override variables, and variables override the file. Without --member,
    the node forms a cluster of its own. The node notices renewed TLS files by itself.

    \b
    Examples:
      tallystick serve --node-id a --data-folder ./data
      tallystick serve --config node.toml
    """
    if exit_with_parent is not None:
        _die_with(exit_with_parent)
    given = {name: value for name, value in flags.items() if value is not None and value != ()}
    config = load(given, os.environ, config_file)
    if config.harden_process:  # before keys are read
        harden_process()
    if config.tls is not None:
        check_tls_files(config.tls)
        log_grpc_messages()
    logs.set_up(config.log_level, config.log_format)
    of_keys = key_variables(config.encryption_key, config.encryption_old_key)
    if unknown := [name for name in unknown_names(os.environ) if name not in of_keys]:
        extra = {"event": "unknown_variables", "variables": unknown[:_VARIABLES_NAMED]}
        log.warning("ignored unknown environment variables", extra=extra)
    with _tracing(config):
        _run(config)


def _tracing(config: NodeConfig) -> AbstractContextManager[None]:
    if config.otlp_endpoint is None:
        return nullcontext()
    try:
        from tallystick_node.runtime.tracing import export_spans
    except ImportError as error:
        raise ConfigError("otlp_endpoint", f"needs OpenTelemetry: {install_advice('otel')}") from error
    return export_spans(config, config.otlp_endpoint)


def _run(config: NodeConfig) -> None:
    # imported here, so that an invalid setting is reported before the node's packages are loaded
    from tallystick_node.runtime import serving

    host = None
    if folder := os.environ.get(TEST_MACHINE):
        from tallystick_node.cli.fault_host import FaultHost

        host = FaultHost(Path(folder), config.data_folder, [config.encryption_key, config.encryption_old_key])
    keys = None if config.encryption_key is None else functools.partial(_master_keys, config, config.encryption_key)
    try:
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            runner.run(serving.serve(config, host=host, master_keys=keys))
    except StorageError as error:
        raise CliError(str(error), storage_exit_code(error)) from error


def _master_keys(config: NodeConfig, location: str) -> MasterKeys:
    """Open the keys of the settings."""
    try:
        recovery = None if config.recovery_key is None else read_public_half(config.recovery_key)
    except KeyUnavailableError as error:
        raise ConfigError("recovery_key", str(error)) from error
    master = master_key("encryption_key", location)
    old = None if config.encryption_old_key is None else master_key("encryption_old_key", config.encryption_old_key)
    return MasterKeys(master, recovery, old)


def _die_with(parent_pid: int) -> None:
    """Kill this process when its parent exits. A killed node loses no data."""
    try:
        exit_with_parent(parent_pid)
    except ParentExitedError as error:
        raise CliError("the process that started this node has exited; the node stops", ExitCode.UNAVAILABLE) from error
