"""Print a change of the access rules."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import click

from tallystick._util.printable import one_line
from tallystick_node.access.rules import Grant, Mode, Rules
from tallystick_node.cli.access.change import Changed
from tallystick_node.cli.connection import Connection
from tallystick_node.cli.output import write_json

MODES: Final = {
    Mode.OFF: "The rules are off: all calls are served. `tallystick access enable` switches them on.",
    Mode.LOG: "Dry run: all calls are served, and the nodes log those that the rules would refuse as "
    "`access_would_refuse`. `tallystick access enable` enforces the rules.",
    Mode.ENFORCE: "The rules are enforced: a call without a grant is refused.",
}


def report(connection: Connection, changed: Changed) -> None:
    """Print each difference, and the mode unless the rules were and are enforced."""
    before, after, revision = changed
    changes = list(differences(before, after))
    if connection.as_json:
        write_json({"changed": before != after, "revision": str(revision), "mode": after.mode, "changes": changes})
        return
    for line in changes:
        click.echo(one_line(line))
    if not changes:
        click.echo("Nothing changed." if before == after else "Only the order changed.")
    if (before.mode, after.mode) != (Mode.ENFORCE, Mode.ENFORCE):
        click.echo(MODES[after.mode])


def differences(before: Rules, after: Rules) -> Iterator[str]:
    """Yield a line for each difference between two versions of the rules."""
    if before.mode is not after.mode:
        yield f"mode: {after.mode}, was {before.mode}"
    for word, some, others in (("removed", before, after), ("added", after, before)):
        kept = set(others.grants)
        yield from (f"{word} grant to {', '.join(one.to)}: {rights(one)}" for one in some.grants if one not in kept)
        for token_id, token in some.tokens.items():
            if others.tokens.get(token_id) != token:
                yield f"{word} token {token_id} of {token.name}"
    yield from (f"blocked {name}" for name in sorted({*after.blocked} - {*before.blocked}))
    yield from (f"unblocked {name}" for name in sorted({*before.blocked} - {*after.blocked}))


def rights(grant: Grant) -> str:
    """Return the rights of a grant, such as `read, write in crm (agents {me}, {me}/*)`."""
    text = ", ".join(grant.may)
    if grant.namespace is None:
        return text
    kinds = (("agents", grant.agents), ("contexts", grant.contexts))
    named = "; ".join(
        f"{kind} {', '.join(names)}" if names else f"no {kind}" for kind, names in kinds if names is not None
    )
    return f"{text} in {grant.namespace}" + (f" ({named})" if named else "")


def note(text: str) -> None:
    """Print a remark on standard error, so that the output stays readable for programs."""
    click.echo(one_line(text), err=True)
