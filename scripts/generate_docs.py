"""Writes the reference pages that are made from code: errors, limits, configuration, events of the log.

`render()` gives the text of each page by its path below docs/. `python -m scripts.generate_docs` writes them; `--check`
writes nothing, names what is stale and exits 1 if anything is. `make proto` and `make lint` do the same.

Rules of this file:
- A page holds nothing that is not in the code: prose about it belongs to the other pages.
- The same code gives the same text.
"""

from __future__ import annotations

import ast
import importlib
import inspect
import itertools
import pkgutil
import sys
from collections.abc import Container, Iterator, Mapping
from pathlib import Path
from types import ModuleType
from typing import Final

from scripts import log_events
from tallystick import errors, workflows
from tallystick._folder import limits as folder_limits
from tallystick._rpc import call_limits
from tallystick.errors import REASONS, TallystickError
from tallystick.http import limits as http_limits
from tallystick_node.access import limits as access_limits
from tallystick_node.access.audit import limits as audit_limits
from tallystick_node.api import limits as api_limits
from tallystick_node.backups import limits as backup_limits
from tallystick_node.config.settings import SETTINGS, AnySetting
from tallystick_node.config.values import NodeConfig
from tallystick_node.consensus import limits as consensus_limits
from tallystick_node.console import limits as console_limits
from tallystick_node.contexts import limits as context_limits
from tallystick_node.contexts.replication import limits as peer_context_limits
from tallystick_node.core import limits
from tallystick_node.peers import limits as peer_limits
from tallystick_node.storage import limits as storage_limits
from tallystick_node.storage.encryption import limits as encryption_limits

DOCS: Final = Path(__file__).resolve().parent.parent / "docs"
NOTE: Final = "<!-- Made from {source} by scripts/generate_docs.py: change the code and run `make proto`. -->"

_ERRORS_HEAD: Final = """# Errors

Every error is a `tallystick.TallystickError` with `reason` (the code to match on), `message` (a sentence for people,
which may change), `metadata` (details by name, all strings) and `advice` (what to do next). The advice is empty if the
message says it all, and an error may have more specific advice than the general one in the table below. On the wire an
error is a `google.rpc.ErrorInfo` of the domain `{domain}`, with specific advice as `advice` in its metadata.
What to do after an error: [errors and retries](../guides/agents.md#errors-and-retries).
"""

_LIMITS_HEAD: Final = """# Limits

A request that exceeds a limit is refused, and nothing is shortened. If a field is too large, the error names the field
and the value of the limit, as in "cause has 2000 bytes, the limit is 1024". The names in these tables are those of
constants in the source.

## Agents
Limits marked *Fixed* are part of the log format and change only with it. The others may be raised in later releases.
"""

_CONFIGURATION_HEAD: Final = """# Configuration of a node

Each setting is a flag of `tallystick serve`, an environment variable, or a key of the TOML file that `--config` or
`TALLYSTICK_CONFIG` names. Flags override variables, which override the file. In a variable, separate the items of a
list by spaces or commas. If names have spaces, use commas, a list in the file, or the flag once for each name: a text
without commas is split at its spaces. An example, and which settings matter:
[deploy](../operations/deploy.md#configure-and-start).
"""

_EVENTS_HEAD: Final = """# Events of a node's log

A node logs to stderr, a line of JSON for each record: `time` (UTC), `level`, `logger`, `event`, `message`, and fields.
Filter by `event`, which stays the same in every release, while `message` may change. In a line of a library that the
node uses, `event` is the message. Events that deserve an alarm: [monitor](../operations/monitor.md#logs).
"""

_DERIVED: Final = {
    "advertise_client": "this node's client endpoint in `members`, or else `client_address`",
    "advertise_peer": "this node's peer endpoint in `members`, or else `peer_address`",
    "advertise_client_frames": "the host by which a client reaches this node, and the port in use",
    "client_frames_address": "the host of `client_address`, and a port that the system chooses",
    "advertise_peer_frames": "the host of `advertise_peer`, and the port in use",
    "audit_folder": "`audit` in the data folder",
    "members": "this node alone",
    "peer_frames_address": "the host of `peer_address`, and a port that the system chooses",
    "tls_peer_ca": "`tls_ca`",
    "tls_peer_cert": "`tls_cert`",
    "tls_peer_key": "`tls_key`",
}
"""Defaults that `load` derives: a row of the table cannot show them."""

_BYTE_UNITS: Final = ((1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB"))


def render() -> Mapping[str, str]:
    """The pages, by path below docs/."""
    return {
        "reference/errors.md": _errors_page(),
        "reference/limits.md": _limits_page(),
        "reference/configuration.md": _configuration_page(),
        "reference/events.md": _events_page(),
    }


def stale() -> list[str]:
    """The pages whose files are missing or say something else."""
    pages = render()
    return [name for name in sorted(pages) if not _says(DOCS / name, pages[name])]


def write() -> None:
    """Writes every page."""
    for name, text in render().items():
        path = DOCS / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, encoding="utf-8")


def _says(path: Path, text: str) -> bool:
    return path.is_file() and path.read_text(encoding="utf-8") == text


def _errors_page() -> str:
    lines = [
        NOTE.format(source="client/tallystick/errors.py"),
        _ERRORS_HEAD.format(domain=errors.ERROR_DOMAIN),
        "## Classes",
        *_table(("class", "base class", "meaning"), _class_rows(TallystickError)),
        "",
        "## Reasons",
        *_table(("reason", "class", "gRPC status", "what to do"), _reason_rows()),
    ]
    return "\n".join(lines) + "\n"


def _class_rows(error: type[TallystickError]) -> Iterator[tuple[str, ...]]:
    """A class and all below it, as the tree is drawn in the module."""
    parent = error.__bases__[0]
    above = f"`{parent.__name__}`"
    yield f"`{error.__name__}`", above, _first_paragraph(inspect.getdoc(error) or "")
    for child in error.__subclasses__():
        if child.__module__ == errors.__name__:  # whoever else is imported may have subclasses of its own
            yield from _class_rows(child)


def _reason_rows() -> Iterator[tuple[str, ...]]:
    for reason, row in REASONS.items():
        yield (
            f"`{reason}`",
            f"`{row.error.__name__}`",
            f"`{row.status.name}`",
            row.advice or "None: the message says it all.",
        )


def _limits_page() -> str:
    lines = [
        NOTE.format(source="limits.py of each package, and client/tallystick/workflows/"),
        _LIMITS_HEAD,
        *_table(("limit", "value", "applies to"), _constant_rows(limits)),
        "",
        "## Workflows in the client",
        "The limits that nodes set for runs, inboxes and schedules are in the table above.",
        "",
        *_table(("limit", "value", "applies to"), _number_rows(workflows)),
        "",
        "## Shared contexts",
        *_table(("limit", "value", "applies to"), _constant_rows(context_limits)),
        "",
        "## Storage of a node",
        *_table(("limit", "value", "applies to"), _constant_rows(storage_limits)),
        "",
        "## Consensus and cluster time",
        *_table(("limit", "value", "applies to"), _constant_rows(consensus_limits)),
        "",
        "## Between nodes",
        *_table(
            ("limit", "value", "applies to"),
            itertools.chain(_constant_rows(peer_limits), _constant_rows(peer_context_limits)),
        ),
        "",
        "## Calls",
        *_table(
            ("limit", "value", "applies to"), itertools.chain(_constant_rows(call_limits), _constant_rows(api_limits))
        ),
        "",
        "## Access control",
        *_table(("limit", "value", "applies to"), _constant_rows(access_limits)),
        "",
        "## Audit log",
        *_table(("limit", "value", "applies to"), _constant_rows(audit_limits)),
        "",
        "## Encryption",
        *_table(("limit", "value", "applies to"), _constant_rows(encryption_limits)),
        "",
        "## Backups",
        *_table(("limit", "value", "applies to"), _constant_rows(backup_limits)),
        "",
        "## Stores in folders",
        *_table(("limit", "value", "applies to"), _constant_rows(folder_limits)),
        "",
        "## The HTTP API",
        *_table(("limit", "value", "applies to"), _constant_rows(http_limits)),
        "",
        "## Console",
        *_table(("limit", "value", "applies to"), _constant_rows(console_limits)),
    ]
    return "\n".join(lines) + "\n"


def _number_rows(package: ModuleType) -> Iterator[tuple[str, ...]]:
    """The public numbers of a package that keeps each limit beside the code that applies it."""
    for found in pkgutil.iter_modules(package.__path__, f"{package.__name__}."):
        module = importlib.import_module(found.name)
        numbers = {name for name, value in vars(module).items() if type(value) in (int, float) and name[0] != "_"}
        yield from _constant_rows(module, numbers)


def _constant_rows(module: ModuleType, only: Container[str] | None = None) -> Iterator[tuple[str, ...]]:
    """The constants of a module, or `only` those with these names, each with the text that follows it."""
    body = ast.parse(inspect.getsource(module)).body
    for statement, following in itertools.pairwise(body):
        if not isinstance(statement, ast.AnnAssign) or not isinstance(statement.target, ast.Name):
            continue
        if only is not None and statement.target.id not in only:
            continue
        text = following.value if isinstance(following, ast.Expr) else None
        if not isinstance(text, ast.Constant) or not isinstance(text.value, str):
            raise SystemExit(f"{module.__name__}.{statement.target.id} does not say what it bounds")
        value: object = getattr(module, statement.target.id)
        yield f"`{statement.target.id}`", _value(statement.target.id, value), _one_line(text.value)


def _configuration_page() -> str:
    lines = [
        NOTE.format(source="node/tallystick_node/config/settings.py"),
        _CONFIGURATION_HEAD,
        *_table(("key", "flag", "variable", "default", "meaning"), map(_setting_row, SETTINGS)),
    ]
    return "\n".join(lines) + "\n"


def _events_page() -> str:
    lines = [
        NOTE.format(source="node/tallystick_node and scripts/log_events.py"),
        _EVENTS_HEAD,
        *_table(("event", "level", "meaning"), log_events.rows()),
    ]
    return "\n".join(lines) + "\n"


def _setting_row(setting: AnySetting) -> tuple[str, ...]:
    return f"`{setting.name}`", f"`{setting.flag}`", f"`{setting.variable}`", _default(setting), setting.help


def _default(setting: AnySetting) -> str:
    if setting.name in _DERIVED:
        return _DERIVED[setting.name]
    if setting.default is None:
        return "required" if setting.name in _required() else "none"
    if isinstance(setting.default, bool):
        return f"`{str(setting.default).lower()}`"
    return _value(setting.name, setting.default)


def _required() -> frozenset[str]:
    """The settings that `NodeConfig` has no default for."""
    return frozenset(name for name in NodeConfig.__annotations__ if not hasattr(NodeConfig, name))


def _value(name: str, value: object) -> str:
    """A value for people: units spelled out where the name has one."""
    if isinstance(value, float):
        return f"`{value:g}` s" if name.lower().endswith("_s") else f"`{value:g}`"
    if not isinstance(value, int):
        return f"`{value}`"
    if not name.lower().endswith("_bytes"):
        return f"`{value}`"
    for size, unit in _BYTE_UNITS:
        if value >= size and value % size == 0:
            return f"`{value}` ({value // size} {unit})"
    return f"`{value}`"


def _table(columns: tuple[str, ...], rows: Iterator[tuple[str, ...]] | map[tuple[str, ...]]) -> Iterator[str]:
    yield "| " + " | ".join(columns) + " |"
    yield "|" + "---|" * len(columns)
    for row in rows:
        yield "| " + " | ".join(cell.replace("|", "\\|") for cell in row) + " |"


def _first_paragraph(text: str) -> str:
    return _one_line(text.partition("\n\n")[0])


def _one_line(text: str) -> str:
    return " ".join(text.split())


def main() -> int:
    """Writes, or compares with what is committed."""
    if "--check" not in sys.argv[1:]:
        write()
        return 0
    names = stale()
    for name in names:
        print(f"stale: docs/{name} (run `make proto`)", file=sys.stderr)
    return 1 if names else 0


if __name__ == "__main__":
    sys.exit(main())
