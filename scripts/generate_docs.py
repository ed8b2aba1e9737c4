"""Writes the reference pages that are made from code: the Python client, errors, limits, settings and log events.

`render()` gives the text of each page by its path below docs/. `python -m scripts.generate_docs` writes them; `--check`
writes nothing, names what is stale and exits 1 if anything is. `make proto` and `make lint` do the same.

Rules of this file:
- A page holds nothing that is not in the code: prose about it belongs to the other pages.
- The same code gives the same text.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Final

from scripts import generate_api, generate_limits, log_events
from scripts.markdown_text import NOTE, byte_size, one_line, table
from tallystick import errors
from tallystick._warnings import WarningCode
from tallystick.errors import REASONS, TallystickError
from tallystick_node.config.settings import SETTINGS, AnySetting
from tallystick_node.config.values import NodeConfig

DOCS: Final = Path(__file__).resolve().parent.parent / "docs"

_ERRORS_HEAD: Final = """# Errors

When a call to the store fails, the client raises a subclass of `tallystick.TallystickError`. Catch the class to handle
a whole kind of failure, or look at the error's `reason` to handle a single case.
[Errors and retries](../guides/agents.md#errors-and-retries) explains when it is safe to try again.

| attribute | meaning |
|---|---|
| `reason` | A code from [the table of reasons](#reasons). It never changes, so you can match on it. |
| `message` | A sentence for people. Its wording may change. |
| `metadata` | Details by name, such as the field that was refused. All values are strings. |
| `advice` | What to do next. It may be more specific than this page, and is empty if the message is enough. |

If you call the gRPC API directly, you get each error as a `google.rpc.ErrorInfo` with the domain `{domain}`. Specific
advice is in its metadata, under the key `advice`.
"""

_WARNINGS_HEAD: Final = """## Warnings

The client logs its warnings to the logger `tallystick` and its children. Each text ends with a code, as in
`[NO_WORKER]`, and the log record has that code in its attribute `code`. Match on the code, since the wording may
change. The texts in `RunInfo.warnings` end in the same way, unless a release before 0.5.0 has stored them.

To hide one kind of warning, give your log handler a filter such as
`lambda record: getattr(record, "code", "") != "AGENT_PAUSED"`.
"""

_CONFIGURATION_HEAD: Final = """# Configuration of a node

You can give each setting as a flag of `tallystick serve`, as an environment variable, or as a key in the TOML file that
`--config` or `TALLYSTICK_CONFIG` names. A flag overrides a variable, and a variable overrides the file. Most nodes need
only a few settings, which [the guide to deployment](../operations/deploy.md#configure-and-start) shows in an example.

To give a list in a variable, separate its items with spaces or commas. A text without commas is split at its spaces, so
if an item contains a space, use commas, write a list in the file, or repeat the flag for each item.

A node refuses to start if a `TALLYSTICK_` variable resembles the name of a setting, or seems meant to encrypt it, such
as `TALLYSTICK_MASTER_KEY`. It accepts the variables of clients and those that Kubernetes sets for Services, and logs
the names of any others as `unknown_variables`.
"""

_EVENTS_HEAD: Final = """# Log events

A node writes its log to stderr, as one line of JSON for each record. Every line has the keys `time` (in UTC), `level`,
`logger`, `event` and `message`, and some events add further fields.

Filter the log by `event`, which stays the same in every release, whereas the wording of `message` may change. In lines
that come from a library which the node uses, `event` is the same as the message.
[The guide to monitoring](../operations/monitor.md#logs) says which events deserve an alarm.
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


@cache
def render() -> Mapping[str, str]:
    """The pages, by path below docs/."""
    return {
        **generate_api.render(),
        **generate_limits.render(),
        "reference/errors.md": _errors_page(),
        "reference/configuration.md": _configuration_page(),
        "reference/events.md": _events_page(),
    }


def stale() -> list[str]:
    """The pages whose files are missing or say something else, and those that are no longer generated."""
    pages = render()
    return sorted([*(name for name in pages if not _says(DOCS / name, pages[name])), *_left_over(pages)])


def write() -> None:
    """Writes every page."""
    pages = render()
    for name in _left_over(pages):
        (DOCS / name).unlink()
    for name, text in pages.items():
        path = DOCS / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, encoding="utf-8")


def _left_over(pages: Mapping[str, str]) -> list[str]:
    found = (path.relative_to(DOCS).as_posix() for path in (DOCS / "reference" / "api").glob("*.md"))
    return [name for name in found if name not in pages]


def _says(path: Path, text: str) -> bool:
    return path.is_file() and path.read_text(encoding="utf-8") == text


def _errors_page() -> str:
    lines = [
        NOTE.format(source="client/tallystick/errors.py and _warnings.py"),
        _ERRORS_HEAD.format(domain=errors.ERROR_DOMAIN),
        "## Classes\n",
        *table(("class", "base class", "meaning"), _class_rows(TallystickError)),
        "",
        "## Reasons\n",
        *table(("reason", "class", "gRPC status", "what to do"), _reason_rows()),
        "",
        _WARNINGS_HEAD,
        *table(("code", "meaning"), ((f"`{code.name}`", code.value) for code in WarningCode)),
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
            row.advice or "See the error's message.",
        )


def _configuration_page() -> str:
    lines = [
        NOTE.format(source="node/tallystick_node/config/settings.py"),
        _CONFIGURATION_HEAD,
        *table(("key", "flag and variable", "default", "meaning"), map(_setting_row, SETTINGS)),
    ]
    return "\n".join(lines) + "\n"


def _events_page() -> str:
    lines = [
        NOTE.format(source="node/tallystick_node and scripts/log_events.py"),
        _EVENTS_HEAD,
        *table(("event", "level", "meaning"), log_events.rows()),
    ]
    return "\n".join(lines) + "\n"


def _setting_row(setting: AnySetting) -> tuple[str, ...]:
    return f"`{setting.name}`", f"`{setting.flag}`<br>`{setting.variable}`", _default(setting), setting.help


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
    return f"`{value}` ({size})" if (size := byte_size(value)) else f"`{value}`"


def _first_paragraph(text: str) -> str:
    return one_line(text.partition("\n\n")[0])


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
