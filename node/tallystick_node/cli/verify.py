"""`tallystick verify cluster | folder`, and the group of all `verify` commands.

- Data is never changed: a folder is verified in a copy.
- Each problem is printed with its node, agent, seq or file, and the exit code is 5. A node that does not answer is
  reported too, but is not damage. Logs that are deleted or compacted during the check are no problem either.
"""

from __future__ import annotations

import asyncio
import shutil
import sys
import tempfile
from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import aclosing, closing, contextmanager, suppress
from copy import replace
from pathlib import Path
from typing import Final

import click
from click.core import ParameterSource
from rich.text import Text

import tallystick
from tallystick import BranchInfo, EndpointStatus, StateDigest
from tallystick._common.printable import one_line
from tallystick.errors import Compacted, NotFound, TallystickError, Unavailable, Undecided
from tallystick.history import Chain, beginning
from tallystick_node.backups.keys import source_keys
from tallystick_node.cli.backup import verify_backup
from tallystick_node.cli.connection import Connection, connection_options
from tallystick_node.cli.errors import NOBODY, CliError, ExitCode, Group
from tallystick_node.cli.key_options import key_options, with_store_keys
from tallystick_node.cli.output import console, pluralize, write_json
from tallystick_node.cli.store_folder import stopped_data
from tallystick_node.cli.verify_audit import verify_audit
from tallystick_node.cli.verify_export import verify_export
from tallystick_node.storage.encryption.databases import encrypted_databases
from tallystick_node.storage.encryption.errors import KeysError
from tallystick_node.storage.encryption.master_keys import MasterKey
from tallystick_node.storage.errors import IdentityDamagedError, StorageError, UnsuitableLibraryError
from tallystick_node.storage.files import RealFiles
from tallystick_node.storage.identity import IDENTITY_NAME, stored_cluster_id
from tallystick_node.storage.journal.recovery import recover_journal
from tallystick_node.storage.state import verify as stored
from tallystick_node.storage.state.install import STATE_NAME
from tallystick_node.storage.state.meta import load_meta
from tallystick_node.storage.state.sql_schema import open_sql

_BUSY_TIMEOUT_S: Final = 1.0
_FOLLOWED_TIMES: Final = 3
_FOLDER = click.Path(exists=True, file_okay=False, path_type=Path)


@click.group(cls=Group)
def verify() -> None:
    """Verify logs, data folders and exports."""


@verify.command("cluster")
@click.option("--prefix", default="", help="Agent name prefix.")
@connection_options
def verify_cluster(connection: Connection, prefix: str) -> None:
    """Verify every log and state on every node.

    The command checks the hash chain of each log and its branches, in all namespaces unless you pass --namespace. With
    --json, each branch is one line of JSON.
    """
    source = click.get_current_context().get_parameter_source("namespace")
    has_namespace = source is not ParameterSource.DEFAULT
    wrong, unseen = asyncio.run(verified(connection, prefix) if has_namespace else _verified_all(connection, prefix))
    if wrong:
        raise CliError(f"{pluralize(wrong, 'log')} failed verification", ExitCode.CORRUPT, "Details are above.")
    if unseen:
        raise CliError(f"not checked: {', '.join(unseen)}", ExitCode.UNAVAILABLE, "The others are valid.")


async def _verified_all(connection: Connection, prefix: str) -> tuple[int, list[str]]:
    """Do the same as `verified` for all namespaces."""
    async with connection.open() as client:
        names = [name async for name in client.namespaces()]
    wrong, unseen = 0, set[str]()
    for name in names or [connection.namespace]:
        if not connection.as_json:
            console().print(Text(one_line(f"namespace {name}:")))
        found, silent = await verified(replace(connection, namespace=name), prefix)
        wrong, unseen = wrong + found, unseen | set(silent)
    return wrong, sorted(unseen)


async def verified(connection: Connection, prefix: str) -> tuple[int, list[str]]:
    """Verify all logs. Return the number of damaged ones, and the endpoints of members that did not answer."""
    wrong = looked_at = 0
    async with connection.open() as client:
        answers = await client.statuses()
        endpoints = [each.endpoint for each in answers if each.status is not None]
        if not endpoints:
            raise CliError("no node answers", ExitCode.UNAVAILABLE, NOBODY)
        unseen = _silent(answers)
        nodes = {endpoint: connection.open_node(endpoint) for endpoint in endpoints}
        try:
            async for info in client.agents(prefix=prefix):
                async for branch in _branches(client, info.name):
                    found = await _log(client, nodes, branch)
                    wrong += any(not isinstance(why, _UncheckedLog) for why in found.values())
                    unseen |= {endpoint for endpoint, why in found.items() if isinstance(why, _UncheckedLog)}
                    _report(connection, branch, [f"{endpoint}: {why}" for endpoint, why in found.items()])
                looked_at += 1
        finally:
            await asyncio.gather(*(node.close() for node in nodes.values()))
    if not connection.as_json:
        _show_progress("")
        looked = f"{pluralize(looked_at, 'agent')} on {pluralize(len(nodes), 'node')}"
        console().print(Text(f"{looked}, {pluralize(wrong, 'log')} damaged", style="bold"))
    return wrong, sorted(unseen)


class _UncheckedLog(str):
    """Reason why a log could not be checked on a node, which does not mean that it is damaged."""


def _silent(answers: Sequence[EndpointStatus]) -> set[str]:
    """Return the endpoints of members that did not answer."""
    known = {each.status.node_id for each in answers if each.status is not None}
    members = {member for each in answers if each.status is not None for member in each.status.members}
    return {member.client_endpoint or member.node_id for member in members if member.node_id not in known}


async def _branches(client: tallystick.Client, name: str) -> AsyncGenerator[BranchInfo]:
    """Iterate over the branches of an agent; none if it was deleted meanwhile."""
    with suppress(NotFound):
        async for branch in client.agent(name).branches():
            yield branch


async def _log(client: tallystick.Client, nodes: dict[str, tallystick.Client], branch: BranchInfo) -> dict[str, str]:
    """Return the problems of a branch, by endpoint."""
    agent = client.agent(branch.agent, branch=branch.name)
    try:
        kept = await agent.state_digest()
        why = await asyncio.gather(*(_on_node(node, branch, kept) for node in nodes.values()))
        found = {endpoint: each for endpoint, each in zip(nodes, why, strict=True) if each}
        is_there = not found or (await agent.state_digest(seq=kept.seq)).hash == kept.hash
    except NotFound, Compacted:
        is_there = False
    return found if is_there else {}  # else it was deleted, replaced or compacted during the check


async def _on_node(node: tallystick.Client, branch: BranchInfo, kept: StateDigest) -> str:
    """Return the problem of a branch on a node, or an empty text. Checks its hash chain and its state."""
    node.join_session(kept.revision)
    agent = node.agent(branch.agent, branch=branch.name)
    try:
        head = await _followed(agent, kept.seq)
        here = await agent.state_digest(seq=kept.seq)
    except (Unavailable, Undecided) as error:
        return _UncheckedLog(error)
    except TallystickError as error:  # any other error means that the node can't return the log
        return str(error)
    if not head == here.hash == kept.hash:
        return f"wrong hash at seq {kept.seq}"
    return "" if here.digest == kept.digest else f"wrong state at seq {kept.seq}"


async def _followed(agent: tallystick.Agent, upto: int) -> bytes:
    """Return the hash at a seq, computed from the log. Starts again if the log is compacted meanwhile."""
    for _ in range(_FOLLOWED_TIMES - 1):
        with suppress(Compacted):
            return await _follow(agent, upto)
    return await _follow(agent, upto)


async def _follow(agent: tallystick.Agent, upto: int) -> bytes:
    first = await beginning(agent)
    if first is not None and first.seq > upto:
        raise Compacted(f"the log now starts at seq {first.seq}")
    chain = Chain() if first is None else Chain(seq=first.seq, head=first.hash)
    async with aclosing(agent.log(after_seq=chain.seq, raw=True)) as log:
        async for mutation in log:
            if mutation.seq > upto:
                break
            if mutation.seq > chain.seq + 1 and first is None and not chain.seq:
                raise Compacted(f"the log now starts after seq {mutation.seq - 1}")
            chain.follow(mutation)
    return chain.head


def _report(connection: Connection, branch: BranchInfo, problems: list[str]) -> None:
    if connection.as_json:
        record = {"agent": branch.agent, "branch": branch.name, "seq": branch.seq, "problems": problems}
        record["namespace"] = connection.namespace
        write_json(record, indent=False)
        return
    name = branch.agent if not branch.parent else f"{branch.agent}, branch {branch.name}"
    _show_progress("")
    for problem in problems:
        console().print(Text(one_line(f"! {name}  {problem}"), style="bold red"), soft_wrap=True)
    _show_progress(f"{one_line(name)[:60]} {'damaged' if problems else 'valid'}")


def _show_progress(text: str) -> None:
    """Replace the progress line, which only a terminal gets."""
    if sys.stderr.isatty():
        click.echo(f"\r\x1b[K{text}", err=True, nl=False)


@verify.command("folder")
@click.argument("folder", type=_FOLDER)
@key_options
def verify_folder(folder: Path, masters: list[MasterKey]) -> None:
    """Verify every row and record of a stopped node's data.

    FOLDER is its data folder, or a store that no program uses. State and journal are first copied to the folder for
    temporary files, which needs free space. An encrypted folder needs a key, and its copy stays encrypted.
    """
    applied_index = 0
    with stopped_data(folder) as data, _copied(data) as copy:
        try:
            if stored_cluster_id(data) is None:
                raise IdentityDamagedError(f"{folder} has no {IDENTITY_NAME}: no node can start with it")
            data_keys = source_keys(data, with_store_keys(masters))
            if (copy / STATE_NAME).exists():
                with (
                    encrypted_databases(copy, data_keys),
                    closing(open_sql(copy / STATE_NAME, busy_timeout_s=_BUSY_TIMEOUT_S)) as sql,
                ):
                    stored.verify(sql)
                    applied_index = load_meta(sql).applied_index
            replayed, active = recover_journal(RealFiles(), copy / "journal", data_keys)
            active.close()
        except KeysError, UnsuitableLibraryError:
            raise
        except StorageError as error:
            raise CliError(str(error).replace(str(copy), str(data)), ExitCode.CORRUPT) from error
    base_index, last_index = replayed.index.base_index, replayed.index.last_index
    if not base_index <= applied_index <= last_index:
        sentence = (
            f"the state has applied entry {applied_index}, but the journal contains {base_index + 1} to {last_index}"
        )
        raise CliError(f"{folder}: {sentence}", ExitCode.CORRUPT)
    click.echo(f"{folder}: valid; the journal ends with entry {last_index}, the state has applied {applied_index}")


@contextmanager
def _copied(folder: Path) -> Iterator[Path]:
    if not (folder / "journal").is_dir():
        raise CliError(f"{folder} is not a node's data folder: it has no journal", ExitCode.USAGE)
    with tempfile.TemporaryDirectory(prefix="tallystick-verify-") as name:
        copy = Path(name)
        shutil.copytree(folder / "journal", copy / "journal")
        for file in folder.glob(f"{STATE_NAME}*"):
            shutil.copy2(file, copy / file.name)
        yield copy


verify.add_command(verify_audit)
verify.add_command(verify_export)
verify.add_command(verify_backup)
