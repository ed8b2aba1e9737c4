"""Refuses unclear words in help, errors, log messages, docstrings, comments of `.proto` files, and names.

`make lint` runs it. `PLAIN` has the plain term for each word. Code in backticks or braces is not checked.
"""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parent.parent
SOURCES: Final = ("client/tallystick", "node/tallystick_node", "examples")
SKIPPED: Final = re.compile(r"_pb2|/sim/|tallystick/sync\.py|twins\.py")
"""Generated code, and the simulation's own messages."""

PLAIN: Final = {
    "decided": "committed",
    "put aside": "renamed as damaged",
    "set aside": "quarantined",
    "somebody": "the client, or the node: name it",
    "who asks": "the caller",
    "anew": "again",
    "room": "space",
    "interfered": "concurrent writes",
    "other half": "matching row",
    "what was written": "does not match its checksum",
    "stranger": "non-member",
    "keeper": "background task",
    "chores?": "pending tasks",
    "upkeep": "maintenance",
    "desk": "document store",
    "sealed": "read-only",
    "owed": "missing",
    "deed": "side effect",
    "under way": "running",
    "goes on|go on|went on": "continues",
    "told|tells?": "returns, or reports",
    "heard|hears?": "receives",
    "went": "was removed",
    "for ever": "permanently",
    "verdict": "result",
}
"""Words, as regular expressions, and what to write instead."""

_IN_NAMES: Final = re.compile(r"(?:^|_)(told|heard|anew|owed|desk|keeper|chores?|stranger|under_way|go_on)(?:_|$)")
_WORDS: Final = re.compile(rf"\b(?:{'|'.join(f'({word})' for word in PLAIN)})\b", re.IGNORECASE)
_CODE: Final = re.compile(r"`[^`]*`|\{[^{}]*\}")


def main() -> int:
    """Print each unclear word with its place; return 1 if there is one."""
    paths = [*(path for source in SOURCES for path in (ROOT / source).rglob("*.py")), *ROOT.glob("proto/**/*.proto")]
    found = [
        f"{path.relative_to(ROOT)}:{line}: {problem}"
        for path in sorted(paths)
        if not SKIPPED.search(str(path))
        for line, text in _texts(path)
        for problem in problems(text)
    ]
    print("\n".join(found), file=sys.stderr, end="\n" if found else "")
    return 1 if found else 0


def problems(text: str) -> Iterator[str]:
    """Yield a sentence for each unclear word of a text."""
    for match in _WORDS.finditer(_CODE.sub("", text)):
        yield f'"{match[0]}" is unclear here; write "{list(PLAIN.values())[(match.lastindex or 1) - 1]}"'


def _texts(path: Path) -> Iterator[tuple[int, str]]:
    """Yield the messages and docstrings of a file and unclear parts of its names, or the comments of a `.proto`."""
    source = path.read_text(encoding="utf-8")
    if path.suffix == ".proto":
        yield from ((number, line.partition("//")[2]) for number, line in enumerate(source.splitlines(), 1))
        return
    for node in ast.walk(ast.parse(source)):
        for field in ("id", "attr", "arg", "name"):
            if isinstance(name := getattr(node, field, None), str) and (match := _IN_NAMES.search(name)):
                yield node.lineno, match[1].replace("_", " ")
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and " " in node.value.strip():
            yield node.lineno, node.value


if __name__ == "__main__":
    sys.exit(main())
