"""Open a data folder as a starting node does, and kill processes at each step of a conversion.

As a program, `FOLDER KEYS OPERATION` copies FOLDER to FOLDER-1, FOLDER-2, ..., and converts each copy in a process that
gets SIGKILL before its first, second, ... change of a file's name or mode. It ends when a process isn't killed.
"""

from __future__ import annotations

import itertools
import os
import shutil
import signal
import sys
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from pathlib import Path

from click.testing import CliRunner

from tallystick_node.cli import main
from tallystick_node.config.values import Member, NodeConfig, TLSConfig
from tallystick_node.runtime.data_folder import PLAIN, open_data, prepare_encryption
from tallystick_node.runtime.real_host import RealHost
from tallystick_node.storage.encryption.node_keys import MasterKeys, NodeKeys
from tallystick_node.storage.encryption.recovery_key import read_public_half
from tallystick_node.storage.sqlite import SqliteConnection
from tests.cluster.harness.encryption import Keys


def config_of(folder, node_ids="a"):
    members = tuple(Member(node_id, "", "") for node_id in node_ids)
    return NodeConfig("a", folder, members, cluster_id="test", tls=TLSConfig(*[folder] * 6))


def masters_of(keys, old=None):
    return MasterKeys(keys.master, read_public_half(keys.public), old and old.master)


@contextmanager
def started(folder, masters=None, *, node_ids="a", now=None):
    config, encryption = config_of(folder, node_ids), PLAIN
    if masters is not None:
        encryption = prepare_encryption(config, RealHost(), NodeKeys(folder, masters, now or datetime.now(UTC)))
    with open_data(config, RealHost(), encryption) as data:
        yield data


def data_in(folder, masters=None, **options):
    """Start on the folder, and return what its state, journal and contexts contain."""
    with started(folder, masters, **options) as data:
        journal = data.journal
        entries = [journal.term_at(index) for index in range(journal.first_index, journal.last_index + 1)]
        with closing(SqliteConnection(folder / "contexts" / "contexts.db", busy_timeout_s=0)) as sql:
            tables = [name for (name,) in sql.rows("SELECT name FROM sqlite_master WHERE type = 'table'")]
            contexts = {name: list(sql.rows(f"SELECT * FROM {name}")) for name in tables}  # noqa: S608
        return data.database.digest, data.database.applied_index, entries, contexts


def command(*words):
    """Run `tallystick keys ...` in this process."""
    return CliRunner().invoke(main, ["keys", *map(str, words)], catch_exceptions=False)


def convert(folder, keys, operation):
    if operation == "start":
        with started(folder, masters_of(keys)):
            return
    result = command(operation, folder, *keys.flags)
    assert result.exit_code == 0, result.output


def _convert_until(step, folder, keys, operation):
    steps = itertools.count(1)

    def kill_at_step(event, arguments):
        if event in ("os.rename", "os.remove", "os.chmod") and Path(arguments[0]).exists() and next(steps) == step:
            os.kill(os.getpid(), signal.SIGKILL)

    sys.addaudithook(kill_at_step)
    convert(folder, keys, operation)


def _kill_at_each_step(folder, keys, operation):
    command("--help")  # loads the modules once
    for step in range(1, 100):
        copy = Path(shutil.copytree(folder, f"{folder}-{step}"))
        if (pid := os.fork()) == 0:
            _convert_until(step, copy, keys, operation)
            os._exit(0)
        code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        if code != -signal.SIGKILL:
            return code
    return 1


if __name__ == "__main__":
    sys.exit(_kill_at_each_step(Path(sys.argv[1]), Keys(Path(sys.argv[2])), sys.argv[3]))
