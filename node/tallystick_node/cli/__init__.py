"""The command line: `tallystick serve | dev | status | agent | ...`; `_COMMANDS` has all commands.

- Each command is in the file or folder of its name. The other files are shared by several commands.
- Commands only read options, call the client or the node, and print results.
- Commands that show stored data have `--json`, for programs.
- `errors.py` has the exit codes. Text from users reaches a terminal only through `printable.py`.
"""

from __future__ import annotations

import contextlib
import importlib
import io
import os
import sys
from typing import Final

import click

# gRPC logs every closed connection on stderr, but errors are reported anyway. It reads this variable when it is loaded,
# so this line must come before the first import that loads it.
os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
# gRPC's fork handlers sometimes abort a child process before it executes its program. No forked process needs them.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")

from tallystick._common.system import IS_WINDOWS, UNIX_MODULES
from tallystick._version import __version__
from tallystick_node.cli.errors import CliError, ExitCode, Group, failure_for
from tallystick_node.config.values import ConfigError
from tallystick_node.config.variable_checks import without_quotes

_COMMANDS: Final = {
    "serve": "Run one node until SIGTERM or Ctrl-C.",
    "dev": "Run a cluster on this machine until Ctrl-C.",
    "status": "Show the status of each node.",
    "console": "Open a local web page with agents, questions, contexts and nodes.",
    "http": "Serve the HTTP and JSON API until SIGTERM or Ctrl-C.",
    "namespaces": "List the namespaces that have agents or contexts.",
    "agent": "Inspect and change agents: logs, states, branches.",
    "work": "Execute the runs of workflows until SIGTERM or Ctrl-C.",
    "worker": "List the live workers.",
    "run": "Start, inspect, check, cancel and retry runs of workflows.",
    "schedule": "List, pause, resume and trigger schedules.",
    "limit": "List the runs that hold or wait for permits.",
    "questions": "List the open questions of agents, oldest first.",
    "answer": "Answer an open question of an agent.",
    "team": "Checkpoint and roll back several agents together.",
    "lease": "List and release the write leases of agents.",
    "retention": "Manage how much history is kept.",
    "schema": "Manage JSON Schemas of events and agent states.",
    "context": "Read, edit and manage shared documents.",
    "payload": "Store and fetch large values.",
    "mcp": "Serve one namespace to an MCP host, on standard input and output.",
    "verify": "Verify logs, data folders and exports.",
    "member": "Manage cluster members and leadership.",
    "access": "Manage access rules and tokens.",
    "backup": "Back up a running cluster.",
    "restore": "Create the data folder of a node from a backup.",
    "compact-files": "Give the disk space of removed data back, one node at a time.",
    "keys": "Make keys for encryption at rest, and manage encrypted folders.",
    "subject": "Erase values that are encrypted per person.",
    "certs": "Create a CA and certificates in FOLDER.",
    "completion": "Print the completion script for SHELL.",
}
"""Commands with their help in `tallystick --help`, which loads none of them."""


_MODULES: Final = {"answer": "questions"}
"""Modules of the commands that share one. Others have a module of their name."""


class _LazyGroup(Group):
    """Imports a command only when it is needed, so that `serve` and `--help` start quickly."""

    def invoke(self, ctx: click.Context) -> object:
        """Run the command, after removing quotes from environment variables, since options are read from them."""
        for stream in (sys.stdout, sys.stderr):
            if isinstance(stream, io.TextIOWrapper):
                with contextlib.suppress(OSError):  # the output of a node that was forked is not the file of its start
                    stream.reconfigure(errors="backslashreplace")  # a terminal may lack some characters
        try:
            os.environ.update(without_quotes(os.environ))
        except ConfigError as error:
            raise failure_for(error) from error
        return super().invoke(ctx)

    def list_commands(self, ctx: click.Context) -> list[str]:  # noqa: ARG002
        return list(_COMMANDS)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:  # noqa: ARG002
        """Write the commands with their help, without loading them."""
        with formatter.section("Commands"):
            formatter.write_dl(tuple(_COMMANDS.items()))

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:  # noqa: ARG002
        if cmd_name not in _COMMANDS:
            return None
        try:
            name = cmd_name.replace("-", "_")
            command = getattr(importlib.import_module(f"{__name__}.{_MODULES.get(name, name)}"), name)
        except ModuleNotFoundError as error:
            if not IS_WINDOWS or error.name not in UNIX_MODULES:
                raise
            raise CliError(f"`{cmd_name}` needs Linux or macOS", ExitCode.REFUSED, "Use WSL or a container.") from None
        if not isinstance(command, click.Command):
            raise TypeError(f"{cmd_name} is not a command")
        return command


@click.group(cls=_LazyGroup, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(__version__, prog_name="tallystick")
def main() -> None:
    """A replicated state store for AI agents.

    To try it, run `tallystick dev`, which starts a cluster on this machine. Other commands connect to that cluster by
    default. To use another cluster or a store in a folder, pass --endpoints after the command.

    \b
    Examples:
      tallystick status
      tallystick agent list --endpoints ./agents
      tallystick agent show --help
    """
