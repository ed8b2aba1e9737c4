"""`tallystick access`: the commands that show and change the access rules, and make tokens."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
import re
import secrets
import shlex
import sys
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator
from copy import replace
from datetime import UTC, datetime
from typing import BinaryIO, Final, NamedTuple

import click
import orjson
from msgspec import Struct

from tallystick import Client, Conflict, Denied, Invalid, Reason, Revision
from tallystick._common.printable import one_line, printable
from tallystick._common.text_files import decode_text
from tallystick._connection.folder.files import folder_from
from tallystick._model.json import clock, encode, to_time
from tallystick.access import Caller
from tallystick_node.access import limits
from tallystick_node.access.identity import Identity, is_plain_name
from tallystick_node.access.limits import IDENTITY_CHARS
from tallystick_node.access.needs import Need, Reach, denied
from tallystick_node.access.permissions import Kind, Policy
from tallystick_node.access.rules import ANYONE, CLUSTER_RIGHTS, FORMAT, Grant, Mode, Right, Rules, parse_rules
from tallystick_node.access.tokens import NewToken, make_token
from tallystick_node.cli.connection import Connection, connection_options
from tallystick_node.cli.errors import CliError, ExitCode, Group
from tallystick_node.cli.json_input import parse_typed
from tallystick_node.cli.output import write_json

_FILE_BYTES: Final = 16 * limits.DOCUMENT_BYTES
"""Space for indentation and UTF-16."""
_EFFECTS_NAMED: Final = 5

_TOKEN: Final = re.compile(r"(?:token:|tly_)?([0-9a-f]{8})|tly_([0-9a-f]{8})_.*", re.IGNORECASE | re.DOTALL)
"""A token's id, also as the audit log has it; or the token itself, which must never be stored as a blocked name."""

_DAY_MS: Final = 86_400_000

_ATTEMPTS: Final = 50
"""Attempts at a change while other administrators are faster."""

_RETRY_PAUSE_MS: Final = 200

_MODE_TEXTS: Final = {
    Mode.OFF: "The rules are off: all calls are served. `tallystick access enable` switches them on.",
    Mode.LOG: "Dry run: all calls are served, and the nodes log those that the rules would refuse as "
    "`access_would_refuse`. `tallystick access enable` enforces the rules.",
    Mode.ENFORCE: "The rules are enforced: a call without a grant is refused.",
}

_YES: Final = click.option("--yes", is_flag=True, help="Do not ask before the enforcement of the rules ends.")

_STRAY_NAMES_SHOWN: Final = 10
_WITHOUT_ENFORCEMENT: Final = (
    "every caller with a certificate or a valid token, blocked ones too, can read and change all data"
)

_NAMESPACE: Final = click.argument("within", metavar="[NAMESPACE]", required=False)
"""Not called `namespace`, which is an option of the connection."""


@click.group(cls=Group)
def access() -> None:
    """Manage access rules and tokens.

    The nodes need TLS, since a caller's identity comes from its certificate or its token. A new cluster with TLS
    enforces its rules, so start with `tallystick access grant`. If a cluster is in use without rules, start with
    `tallystick access enable --dry-run`.
    """


@access.command()
@click.option("--dry-run", is_flag=True, help="Serve all calls, and only log those that would be refused.")
@_YES
@connection_options
def enable(connection: Connection, *, dry_run: bool, yes: bool) -> None:
    """Switch the access rules on, or end a dry run.

    If the cluster has no rules yet, you become its administrator, and nobody else has a right: on a cluster that is in
    use, start with --dry-run. If the rules are enforced already, --dry-run ends that.
    """
    _set_mode(connection, Mode.LOG if dry_run else Mode.ENFORCE, yes=yes)


@access.command()
@_YES
@connection_options
def disable(connection: Connection, *, yes: bool) -> None:
    """Switch the access rules off.

    Grants and tokens are kept, and only administrators can read or change them.
    """
    _set_mode(connection, Mode.OFF, yes=yes)


def _set_mode(connection: Connection, mode: Mode, *, yes: bool) -> None:
    check = _EnforcementCheck(yes=yes)
    changed = _run_change(connection, lambda rules: check.confirm(rules, replace(rules, mode=mode)))
    _report(connection, changed)
    check.warn(changed.before, changed.after)


# The rules as a file.


class _RulesFile(Struct, frozen=True):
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


@access.command()
@connection_options
def show(connection: Connection) -> None:
    """Print the rules as JSON, which you can edit and give to `apply`.

    It has the hashes of tokens, not the tokens.
    """

    async def read() -> tuple[Rules | None, Revision]:
        async with _open_client(connection) as client:
            return await _read_rules(client)

    rules, revision = asyncio.run(read())
    if rules is None:
        _note("The cluster has no access rules. `tallystick access enable` makes you its administrator.")
    write_json({"revision": str(revision), **(rules or Rules()).to_json()})


@access.command()
@click.argument("file", type=click.File("rb"))
@click.option("--force", is_flag=True, help="Also undo newer changes, add or remove tokens, and unblock names.")
@_YES
@connection_options
def apply(connection: Connection, file: BinaryIO, *, force: bool, yes: bool) -> None:
    """Replace the rules by those in FILE, and print what changed.

    FILE may be - for standard input.

    A file from `show` has a `revision`, and is refused if the rules have changed since. A file without one replaces the
    mode and the grants, but is refused if it would remove a token or unblock a name. A file without `tokens` or
    `blocked` keeps those of the cluster. No file adds a token without --force, since that may have been revoked.
    """
    wanted = _read_file(file.read(_FILE_BYTES + 1), getattr(file, "name", "standard input"))
    _warn_of_stray_spaces(_names_in(wanted.rules))
    check = _EnforcementCheck(yes=yes)
    changed = asyncio.run(_apply(connection, wanted, check, force=force))
    _report(connection, changed)
    check.warn(changed.before, changed.after)


async def _apply(connection: Connection, wanted: _RulesFile, check: _EnforcementCheck, *, force: bool) -> _Changed:
    """Write once: after a conflict, a person has to look at the other change."""
    async with _open_client(connection) as client:
        found, revision = await _read_rules(client)
        before = found or Rules()
        after = wanted.on_top_of(before)
        if after == before:
            return _Changed(before, after, revision)
        if not force:
            _check_is_meant(wanted, before, after, revision)
        check.confirm(before, after)
        return _Changed(before, after, await client.access.set(after.to_json(), expected=revision))


def _check_is_meant(wanted: _RulesFile, before: Rules, after: Rules, revision: Revision) -> None:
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
        more = f"; and {len(effects) - _EFFECTS_NAMED} more" if len(effects) > _EFFECTS_NAMED else ""
        raise CliError(
            f"the file would {'; '.join(effects[:_EFFECTS_NAMED])}{more}",
            ExitCode.REFUSED,
            "Remove `tokens` and `blocked` from the file to keep those of the cluster, or add --force.",
        )


def _read_file(data: bytes, name: str) -> _RulesFile:
    """Parse the content of the file `name`.

    Raises:
        CliError: it is not an access document.
    """
    try:
        return _parse_file(data)
    except (ValueError, Invalid) as error:
        raise CliError(f"{name}: {error.message if isinstance(error, Invalid) else error}", ExitCode.USAGE) from error


def _parse_file(data: bytes) -> _RulesFile:
    if len(data) > _FILE_BYTES:
        raise Invalid(f"it has more than {_FILE_BYTES} bytes")
    document = parse_typed(decode_text(data), "the file")
    if not isinstance(document, dict):
        raise Invalid("it must be a JSON object, as `tallystick access show` prints it")
    revision = document.pop("revision", None)
    if not isinstance(revision, str | None):
        raise Invalid('`revision` must be in quotes, such as "1.20"')
    left_out = frozenset({"tokens", "blocked"} - document.keys())
    rules = parse_rules(encode(document))
    return _RulesFile(rules, None if revision is None else Revision.parse(revision), left_out)


# Grants and blocked names.


@access.command()
@click.argument("who")
@click.argument("right")
@_NAMESPACE
@click.option("--agent", "agents", metavar="PATTERN", multiple=True, help="Only these agents. May be repeated.")
@click.option("--context", "contexts", metavar="PATTERN", multiple=True, help="Only these contexts. May be repeated.")
@connection_options
def grant(
    connection: Connection, who: str, right: str, within: str | None, agents: tuple[str, ...], contexts: tuple[str, ...]
) -> None:
    """Give WHO a right.

    WHO is the name in a certificate, the name of a token, oidc:SUBJECT, group:NAME, or '*' for anyone with an identity.

    In a NAMESPACE, RIGHT is read, write, delete, manage, answer or send. For the whole cluster, it is status, operate,
    backup or admin. Separate several rights with commas. NAMESPACE and PATTERN are each a name, or a prefix followed by
    *, and may contain {me}.

    To take a right away, edit the output of `access show`, and give it to `access apply`.

    \b
    Examples:
      tallystick access grant worker read,write support
      tallystick access grant monitor status
    """
    may = tuple(dict.fromkeys(_read_right(each) for each in right.split(",")))
    _check_place(may, within, has_names=bool(agents or contexts))
    wanted = Grant((who,), may, within, agents or None, contexts or None)
    _check_arguments(Rules(grants=(wanted,)))
    _warn_of_stray_spaces([who])
    changed = _run_change(connection, lambda rules: _with_grant(rules, wanted))
    _report(connection, changed)
    if who in changed.after.blocked:
        _note(f"{who} is blocked, and has no right until: {shlex.join(['tallystick', 'access', 'unblock', who])}")


def _with_grant(rules: Rules, wanted: Grant) -> Rules:
    given = {
        right
        for each in rules.grants
        if wanted.to[0] in each.to and replace(each, to=wanted.to, may=wanted.may) == wanted
        for right in each.may
    }
    missing = tuple(right for right in wanted.may if right not in given)
    return replace(rules, grants=(*rules.grants, replace(wanted, may=missing))) if missing else rules


@access.command()
@click.argument("what", metavar="TOKEN_ID|NAME")
@click.option("--name", "is_name", is_flag=True, help="Treat the argument as a name, even if it looks like a token id.")
@connection_options
def revoke(connection: Connection, what: str, *, is_name: bool) -> None:
    """Revoke a token, or block a name and revoke all its tokens.

    A blocked name has no right, whatever its grants: this revokes a certificate or a JWT. NAME may be oidc:SUBJECT or
    group:NAME. `unblock` ends the block.
    """
    what = what.strip()
    if not is_name and (found := _TOKEN.fullmatch(what)):
        token_id = (found[1] or found[2]).lower()
        _report(connection, _run_change(connection, lambda rules: _without_token(rules, token_id)))
        return
    _check_arguments(Rules(blocked=(what,)))
    _warn_of_stray_spaces([what])
    changed = _run_change(connection, lambda rules: _with_blocked(rules, what))
    _report(connection, changed)
    before = changed.before
    known = {*before.blocked, *(token.name for token in before.tokens.values())}
    if what not in known and not any(what in each.to for each in before.grants):
        _note(
            f"No grant or token names {what}. That is right if the caller has its rights through a group. Otherwise, "
            "check that it is spelt as the caller's `whoami` prints it."
        )


def _without_token(rules: Rules, token_id: str) -> Rules:
    if token_id not in rules.tokens:
        raise CliError(
            f"there is no token {token_id}: it was revoked before, or the id is wrong",
            ExitCode.REFUSED,
            "`tallystick access show` lists the tokens. To block a name of this form, add --name.",
        )
    return replace(rules, tokens={each: token for each, token in rules.tokens.items() if each != token_id})


def _with_blocked(rules: Rules, name: str) -> Rules:
    tokens = {token_id: token for token_id, token in rules.tokens.items() if token.name != name}
    return replace(rules, tokens=tokens, blocked=rules.blocked if name in rules.blocked else (*rules.blocked, name))


@access.command()
@click.argument("name")
@connection_options
def unblock(connection: Connection, name: str) -> None:
    """Give a blocked name its rights back. Its tokens stay revoked; its certificates work again."""

    def edit(rules: Rules) -> Rules:
        return replace(rules, blocked=tuple(each for each in rules.blocked if each != name))

    _report(connection, _run_change(connection, edit))


def _check_arguments(rules: Rules) -> None:
    """Raise `CliError` if rules that were made of arguments are not valid, or have a token in place of a name."""
    names = (*rules.blocked, *(name for each in rules.grants for name in each.to))
    if any((found := _TOKEN.fullmatch(name)) and found[2] for name in names):
        raise CliError("that is a token, not a name", ExitCode.USAGE, "`tallystick access show` has its name.")
    try:
        parse_rules(rules.encode())
    except Invalid as error:
        raise CliError(error.message.partition(": ")[2] or error.message, ExitCode.USAGE) from error


# Questions about rights.


@access.command()
@click.argument("who")
@click.argument("right")
@_NAMESPACE
@click.option("--agent", metavar="NAME", help="The right to this agent; PREFIX* for all with a prefix.")
@click.option("--context", metavar="NAME", help="The right to this context; PREFIX* for all with a prefix.")
@click.option("--group", "groups", metavar="NAME", multiple=True, help="A group in WHO's JWT. May be repeated.")
@connection_options
def check(
    connection: Connection,
    who: str,
    right: str,
    within: str | None,
    *,
    agent: str | None,
    context: str | None,
    groups: tuple[str, ...],
) -> None:
    """Say whether the rules give WHO a right.

    The exit code is 1 if not. Without --agent or --context, the right must cover the whole NAMESPACE. The answer does
    not depend on the mode, or on the setting access_admins of a node.
    """
    need = _need(_read_right(right), within, agent, context)

    async def read() -> Rules:
        async with _open_client(connection) as client:
            return (await _read_rules(client))[0] or Rules()

    rules = asyncio.run(read())
    identity = Identity(who, groups=tuple(f"group:{each.removeprefix('group:')}" for each in groups))
    permissions = Policy(rules).permissions(identity)
    is_allowed = need.is_met(permissions) or (
        need.right is Right.SEND and need._replace(right=Right.WRITE).is_met(permissions)
    )
    why = "" if is_allowed else f"{who!r} is blocked" if permissions.is_blocked else denied(who, need).message
    if connection.as_json:
        write_json({"allowed": is_allowed, "why": why, "mode": rules.mode})
    else:
        click.echo("yes" if is_allowed else one_line(f"no: {why}"))
        if rules.mode is not Mode.ENFORCE:
            click.echo(_MODE_TEXTS[rules.mode])
    if not is_allowed:
        raise click.exceptions.Exit(ExitCode.REFUSED)


def _need(right: Right, namespace: str | None, agent: str | None, context: str | None) -> Need:
    if agent is not None and context is not None:
        raise CliError("give either --agent or --context", ExitCode.USAGE)
    kind, name = (Kind.AGENT, agent) if context is None else (Kind.CONTEXT, context)
    _check_place([right], namespace, has_names=name is not None)
    if namespace is None:
        return Need.in_cluster(right)
    if name is None:
        return Need(right, "" if namespace == "*" else namespace, reach=Reach.NAMESPACE)
    return Need(right, namespace, name.removesuffix("*"), kind, Reach.PREFIX if name.endswith("*") else Reach.NAME)


@access.command()
@connection_options
def whoami(connection: Connection) -> None:
    """Print your identity and your grants."""

    async def ask() -> Caller:
        async with _open_client(connection) as client:
            return await client.access.whoami()

    me = asyncio.run(ask())
    if connection.as_json:
        write_json(dataclasses.asdict(me))
        return
    until = "" if me.expires_unix_ms is None else f", until {clock(to_time(me.expires_unix_ms))}"
    lines = [f"{me.name} (by {me.by}{until})", *(f"in {group}" for group in me.groups)]
    document = {"format": FORMAT, "mode": me.mode, "grants": [{**each, "to": ["*"]} for each in me.grants]}
    rules = parse_rules(orjson.dumps(document))
    may = ["admin, which includes all rights"] if me.is_admin else [_rights_text(each) for each in rules.grants]
    lines += [f"rights: {each}" for each in may or ["none"]]
    for line in (*lines, _MODE_TEXTS[rules.mode]):
        click.echo(one_line(line))


# Static tokens.


@access.command()
@click.argument("name")
@click.option(
    "--days", type=click.FloatRange(0, 36_500, min_open=True), default=90, show_default=True, metavar="DAYS",
    help="Time until it expires.",
)  # fmt: skip
@connection_options
def token(connection: Connection, name: str, days: float) -> None:
    """Make a token for the identity NAME, and show it once.

    Standard output has only the token, so `> NAME.token` saves it. Earlier tokens of NAME stay valid.
    """
    if not is_plain_name(name):
        raise CliError(f"NAME must have 1 to {IDENTITY_CHARS} characters, and none of : * {{", ExitCode.USAGE)
    if not days > 0:
        raise CliError("--days must be a number", ExitCode.USAGE)
    _warn_of_stray_spaces([name])
    made, rules = asyncio.run(_add_token(connection, name, days))
    expires_unix_ms = made.stored.expires_unix_ms or 0
    if connection.as_json:
        record = {"id": made.token_id, "name": name, "token": made.text, "expires_unix_ms": expires_unix_ms}
        click.echo(json.dumps(record))
        return
    click.echo(made.text)
    ca = str(connection.tls.ca) if connection.tls is not None else "ca.pem"
    endpoints = connection.endpoints if connection.token_file else "HOST:TOKEN_PORT"
    until = f"{datetime.fromtimestamp(expires_unix_ms / 1000, UTC):%Y-%m-%d %H:%M} UTC"
    arguments = f"{endpoints!r}, tls=tallystick.TLS(ca={ca!r}), token=pathlib.Path('agent.token')"
    lines = [
        f"Token {made.token_id} of {name} is valid until {until}. It cannot be shown again.",
        "Save it in a file that only its user can read, and connect to the token_address of the nodes:",
        f"  client = tallystick.connect({arguments})",
        *_token_warnings(name, rules),
    ]
    click.echo("\n".join(map(printable, lines)), err=True)


async def _add_token(connection: Connection, name: str, days: float) -> tuple[NewToken, Rules]:
    async with _open_client(connection) as client:
        made = make_token(name, client.runtime.unix_ms() + round(days * _DAY_MS))

        def edit(rules: Rules) -> Rules:
            nonlocal made
            if name in rules.blocked:
                raise CliError(f"{name!r} is blocked", ExitCode.REFUSED, "Run `tallystick access unblock` first.")
            if rules.tokens.get(made.token_id, made.stored) != made.stored:
                made = make_token(name, made.stored.expires_unix_ms, taken=rules.tokens)
            return replace(rules, tokens={**rules.tokens, made.token_id: made.stored})

        rules = (await change_rules(client, edit)).after
    return made, rules


def _token_warnings(name: str, rules: Rules) -> list[str]:
    if rules.mode is not Mode.ENFORCE:
        return ["The rules are not enforced, so it can read and change all data: see `tallystick access enable`."]
    if not any(name in grant.to or ANYONE in grant.to for grant in rules.grants):
        return [f"No grant names {name} yet: see `tallystick access grant`."]
    return []


# Read and change the access rules, while other administrators may change them too.


class _Changed(NamedTuple):
    """The rules before and after a change, and their revision now. Rules without a document are `Rules()`."""

    before: Rules
    after: Rules
    revision: Revision


@contextlib.asynccontextmanager
async def _open_client(connection: Connection) -> AsyncIterator[Client]:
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


async def _read_rules(client: Client) -> tuple[Rules | None, Revision]:
    """Return the newest rules, or None if there are none, and their revision."""
    found = await client.access.get()
    return (None if found.document is None else parse_rules(orjson.dumps(found.document))), found.revision


async def change_rules(client: Client, edit: Callable[[Rules], Rules]) -> _Changed:
    """Replace the rules by what `edit` makes of them. Nothing is written if it returns equal rules.

    `edit` is called again if another administrator changes them first. If there are none yet, it gets rules in the mode
    `off` that make the caller an administrator.

    Raises:
        Conflict: `ACCESS_CONFLICT`, at each of `_ATTEMPTS`.
        TallystickError: as `Access.set`.
    """
    attempts = 0
    while True:
        found, revision = await _read_rules(client)
        start = found or Rules(grants=(Grant(((await client.access.whoami()).name,), (Right.ADMIN,)),))
        before, after = found or Rules(), edit(start)
        if after == start:
            return _Changed(before, before, revision)
        try:
            return _Changed(before, after, await client.access.set(after.to_json(), expected=revision))
        except Conflict as error:
            attempts += 1
            if error.reason is not Reason.ACCESS_CONFLICT or attempts == _ATTEMPTS:
                raise
        await asyncio.sleep(secrets.randbelow(_RETRY_PAUSE_MS) / 1000)


def _run_change(connection: Connection, edit: Callable[[Rules], Rules]) -> _Changed:
    """Connect, and change the rules as `change_rules` does."""

    async def change() -> _Changed:
        async with _open_client(connection) as client:
            return await change_rules(client, edit)

    return asyncio.run(change())


# Print a change of the access rules.


def _report(connection: Connection, changed: _Changed) -> None:
    """Print each difference, and the mode unless the rules were and are enforced."""
    before, after, revision = changed
    changes = list(_differences(before, after))
    if connection.as_json:
        write_json({"changed": before != after, "revision": str(revision), "mode": after.mode, "changes": changes})
        return
    for line in changes:
        click.echo(one_line(line))
    if not changes:
        click.echo("Nothing changed." if before == after else "Only the order changed.")
    if (before.mode, after.mode) != (Mode.ENFORCE, Mode.ENFORCE):
        click.echo(_MODE_TEXTS[after.mode])


def _differences(before: Rules, after: Rules) -> Iterator[str]:
    """Yield a line for each difference between two versions of the rules."""
    if before.mode is not after.mode:
        yield f"mode: {after.mode}, was {before.mode}"
    for word, some, others in (("removed", before, after), ("added", after, before)):
        kept = set(others.grants)
        yield from (
            f"{word} grant to {', '.join(one.to)}: {_rights_text(one)}" for one in some.grants if one not in kept
        )
        for token_id, token in some.tokens.items():
            if others.tokens.get(token_id) != token:
                yield f"{word} token {token_id} of {token.name}"
    yield from (f"blocked {name}" for name in sorted({*after.blocked} - {*before.blocked}))
    yield from (f"unblocked {name}" for name in sorted({*before.blocked} - {*after.blocked}))


def _rights_text(grant: Grant) -> str:
    """Return the rights of a grant, such as `read, write in crm (agents {me}, {me}/*)`."""
    text = ", ".join(grant.may)
    if grant.namespace is None:
        return text
    kinds = (("agents", grant.agents), ("contexts", grant.contexts))
    named = "; ".join(
        f"{kind} {', '.join(names)}" if names else f"no {kind}" for kind, names in kinds if names is not None
    )
    return f"{text} in {grant.namespace}" + (f" ({named})" if named else "")


def _note(text: str) -> None:
    """Print a remark on standard error, so that the output stays readable for programs."""
    click.echo(one_line(text), err=True)


# Warn about changes of the access rules that may not be meant.


class _EnforcementCheck:
    """Asks on a terminal before a command ends the enforcement. In a script it warns afterwards, and stops nothing."""

    def __init__(self, *, yes: bool) -> None:
        self._asks = not yes and sys.stdin.isatty() and sys.stderr.isatty()

    def confirm(self, before: Rules, after: Rules) -> Rules:
        """Return `after`. The question is asked once, also if the change has to be repeated.

        Raises:
            CliError: the answer was no.
        """
        if self._asks and _ends_enforcement(before, after):
            if not click.confirm(
                f"The rules are enforced. After this change, {_WITHOUT_ENFORCEMENT}. Continue?", err=True
            ):
                raise CliError("nothing was changed: the rules are still enforced", ExitCode.REFUSED)
            self._asks = False
        return after

    @staticmethod
    def warn(before: Rules, after: Rules) -> None:
        """Print a warning if a change has ended the enforcement."""
        if _ends_enforcement(before, after):
            _note(f"Warning: the rules were enforced, and no longer are: {_WITHOUT_ENFORCEMENT}.")


def _ends_enforcement(before: Rules, after: Rules) -> bool:
    return before.mode is Mode.ENFORCE and after.mode is not Mode.ENFORCE


def _names_in(rules: Rules) -> list[str]:
    """Return the identities and groups that rules name."""
    granted = (name for grant in rules.grants for name in grant.to)
    return [*granted, *rules.blocked, *(token.name for token in rules.tokens.values())]


def _warn_of_stray_spaces(names: Iterable[str]) -> None:
    """Print a warning for names with white space at an end. They are stored as they are, since a name may have it."""
    stray = [name for name in dict.fromkeys(names) if name != _trimmed(name)]
    for name in stray[:_STRAY_NAMES_SHOWN]:
        _note(f"Warning: {name!r} has stray white space, so it does not match {_trimmed(name)!r}.")
    if len(stray) > _STRAY_NAMES_SHOWN:
        _note(f"Warning: {len(stray) - _STRAY_NAMES_SHOWN} more names have stray white space.")


def _trimmed(name: str) -> str:
    kind, colon, rest = name.partition(":")
    return f"{kind.strip()}{colon}{rest.strip()}"


# Arguments that `grant` and `check` share.


def _read_right(text: str) -> Right:
    """Return the right of this name.

    Raises:
        CliError: there is none.
    """
    try:
        return Right(text.strip().lower())
    except ValueError:
        raise CliError(f"{text!r} is not a right: choose from {', '.join(Right)}", ExitCode.USAGE) from None


def _check_place(rights: Collection[Right], namespace: str | None, *, has_names: bool) -> None:
    """Raise `CliError` unless exactly the rights that belong to a namespace have one."""
    for right in rights:
        if right in CLUSTER_RIGHTS and (namespace is not None or has_names):
            raise CliError(
                f"`{right}` is a right in the whole cluster", ExitCode.USAGE, "Omit NAMESPACE, --agent and --context."
            )
        if right not in CLUSTER_RIGHTS and namespace is None:
            raise CliError(
                f"`{right}` is a right in a namespace", ExitCode.USAGE, "Name it after the right; '*' stands for all."
            )
