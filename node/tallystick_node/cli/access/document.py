"""`tallystick access show | apply`: the rules as a file."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from dataclasses import dataclass, replace
from typing import BinaryIO, Final

import click

from tallystick import Invalid, Revision
from tallystick_node.access import limits
from tallystick_node.access.rules import Rules, parse_rules
from tallystick_node.cli.access.change import Changed, open_client, read_rules
from tallystick_node.cli.access.report import note, report
from tallystick_node.cli.access.warnings import YES, EnforcementCheck, names_in, warn_of_stray_spaces
from tallystick_node.cli.connection import Connection, connection_options
from tallystick_node.cli.errors import CliError, ExitCode
from tallystick_node.cli.output import write_json
from tallystick_node.config.text_files import decode_text
from tallystick_node.core.json_values import canonical_json, parse_json

_FILE_BYTES: Final = 16 * limits.DOCUMENT_BYTES
"""Space for indentation and UTF-16."""
_NAMED: Final = 5


@dataclass(frozen=True, slots=True)
class RulesFile:
    """The content of a file.

    Attributes:
        revision: of the rules from which it was made, if it says so.
        left_out: which of `tokens` and `blocked` it does not have.
    """

    rules: Rules
    revision: Revision | None
    left_out: frozenset[str]

    def on_top_of(self, current: Rules) -> Rules:
        """Return its rules, with the current tokens and blocked names if it has none."""
        return replace(self.rules, **{name: getattr(current, name) for name in self.left_out})


@click.command()
@connection_options
def show(connection: Connection) -> None:
    """Print the rules as JSON, which you can edit and give to `apply`.

    It has the hashes of tokens, not the tokens.
    """

    async def read() -> tuple[Rules | None, Revision]:
        async with open_client(connection) as client:
            return await read_rules(client)

    rules, revision = asyncio.run(read())
    if rules is None:
        note("The cluster has no access rules. `tallystick access enable` makes you its administrator.")
    write_json({"revision": str(revision), **(rules or Rules()).to_json()})


@click.command()
@click.argument("file", type=click.File("rb"))
@click.option("--force", is_flag=True, help="Also undo newer changes, add or remove tokens, and unblock names.")
@YES
@connection_options
def apply(connection: Connection, file: BinaryIO, *, force: bool, yes: bool) -> None:
    """Replace the rules by those in FILE, and print what changed.

    FILE may be - for standard input.

    A file from `show` has a `revision`, and is refused if the rules have changed since. A file without one replaces the
    mode and the grants, but is refused if it would remove a token or unblock a name. A file without `tokens` or
    `blocked` keeps those of the cluster. No file adds a token without --force, since that may have been revoked.
    """
    wanted = read_file(file.read(_FILE_BYTES + 1), getattr(file, "name", "standard input"))
    warn_of_stray_spaces(names_in(wanted.rules))
    check = EnforcementCheck(yes=yes)
    changed = asyncio.run(_apply(connection, wanted, check, force=force))
    report(connection, changed)
    check.warn(changed.before, changed.after)


async def _apply(connection: Connection, wanted: RulesFile, check: EnforcementCheck, *, force: bool) -> Changed:
    """Write once: after a conflict, a person has to look at the other change."""
    async with open_client(connection) as client:
        found, revision = await read_rules(client)
        before = found or Rules()
        after = wanted.on_top_of(before)
        if after == before:
            return Changed(before, after, revision)
        if not force:
            _check_is_meant(wanted, before, after, revision)
        check.confirm(before, after)
        return Changed(before, after, await client.access.set(after.to_json(), expected=revision))


def _check_is_meant(wanted: RulesFile, before: Rules, after: Rules, revision: Revision) -> None:
    if wanted.revision not in (None, revision):
        raise CliError(
            f"the file was made from revision {wanted.revision} of the rules, but they are at {revision} now",
            ExitCode.REFUSED,
            "Repeat your change in a new file from `tallystick access show`. --force undoes the changes since.",
        )
    effects = [
        f"add the token {token_id} of {token.name}, which may have been revoked"
        for token_id, token in after.tokens.items()
        if token_id not in before.tokens or (wanted.revision is None and token != before.tokens[token_id])
    ]
    if wanted.revision is None:
        gone = {token_id: token for token_id, token in before.tokens.items() if token_id not in after.tokens}
        effects += [f"revoke the token {token_id} of {token.name}" for token_id, token in gone.items()]
        effects += [f"unblock {name}" for name in sorted({*before.blocked} - {*after.blocked})]
    if effects:
        more = f"; and {len(effects) - _NAMED} more" if len(effects) > _NAMED else ""
        raise CliError(
            f"the file would {'; '.join(effects[:_NAMED])}{more}",
            ExitCode.REFUSED,
            "Remove `tokens` and `blocked` from the file to keep those of the cluster, or add --force.",
        )


def read_file(data: bytes, name: str) -> RulesFile:
    """Parse the content of the file `name`.

    Raises:
        CliError: it is not an access document.
    """
    try:
        return _parse(data)
    except (ValueError, Invalid) as error:
        raise CliError(f"{name}: {error.message if isinstance(error, Invalid) else error}", ExitCode.USAGE) from error


def _parse(data: bytes) -> RulesFile:
    if len(data) > _FILE_BYTES:
        raise Invalid(f"it has more than {_FILE_BYTES} bytes")
    text = decode_text(data)
    document = parse_json(text.encode(), "the file")
    if not isinstance(document, dict):
        raise Invalid("it must be a JSON object, as `tallystick access show` prints it")
    _check_unique_members(text)
    revision = document.pop("revision", None)
    if not isinstance(revision, str | None):
        raise Invalid('`revision` must be in quotes, such as "1.20"')
    left_out = frozenset({"tokens", "blocked"} - document.keys())
    rules = parse_rules(canonical_json(document))
    return RulesFile(rules, None if revision is None else Revision.parse(revision), left_out)


def _check_unique_members(text: str) -> None:
    """Raise ValueError if an object has a name twice: the second `blocked` would silently replace the first."""

    def check(members: list[tuple[str, object]]) -> None:
        for member, count in Counter(name for name, _ in members).items():
            if count > 1:
                raise ValueError(f"{member!r:.60} is in one object {count} times: merge them")

    json.loads(text, object_pairs_hook=check)


COMMANDS: Final = (show, apply)
