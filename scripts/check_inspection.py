"""Fail if source outside `tallystick._inspection` uses `dis`, `gc`, frames, closure cells or asyncio's private names.

`make lint` runs it. Unlike ruff, it also sees attributes of any object, and names that are given to `getattr` as text.
"""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parent.parent

ALLOWED: Final = {
    "client/tallystick/_inspection/": ".*",
    "client/tallystick/integrations/langgraph/saver/backlog.py": "currentframe|f_back|f_code|f_locals",
    # A node tunes the garbage collector of its own process.
    "node/tallystick_node/runtime/serving.py": "gc",
    "node/tallystick_node/cli/fork_server.py": "gc",
    "node/tallystick_node/folder/__main__.py": "gc",
    # A simulation must repeat itself, skips idle time, and reports where its tasks are stuck.
    "node/tallystick_node/sim/cluster.py": "gc",
    "node/tallystick_node/sim/idle_skip.py": "_fut_waiter|_waiters",
    "node/tallystick_node/sim/time_limit.py": ".*",
}
"""The names that a file or folder may use all the same."""

_MODULES: Final = re.compile(r"dis|gc|opcode|_asyncio|inspect\.(stack|trace)|asyncio(\.\w+)*\._[a-zA-Z]\w*")
_ATTRIBUTES: Final = re.compile(
    r"f_(back|code|globals|lasti|lineno|locals)|(tb|cr|gi|ag)_(frame|code|await|yieldfrom)|__code__|__closure__"
    r"|_getframe|_current_frames|currentframe|get_stack|extract_stack|walk_(stack|tb)|get(inner|outer)frames"
    r"|getclosurevars|getcoroutinelocals|_fut_waiter|_must_cancel|_log_(traceback|destroy_pending)"
)
_OF_OTHERS: Final = re.compile(r"_(callbacks|children|waiters|getters|putters|scheduled|ready|tasks|coro)")
"""Fields of asyncio whose names a class may also give to its own."""


def forbidden(source: str) -> Iterator[tuple[int, str]]:
    """Yield the line and the name of each such use."""
    for node in ast.walk(ast.parse(source)):
        modules, attributes, is_own = [], [], True
        match node:
            case ast.Import():
                modules = [each.name for each in node.names]
            case ast.ImportFrom():
                attributes = [each.name for each in node.names]
                modules = [str(node.module), *(f"{node.module}.{name}" for name in attributes)]
            case ast.Attribute():
                modules = [ast.unparse(node)] if node.attr.startswith(("_", "stack", "trace")) else []
                attributes, is_own = [node.attr], modules == [f"self.{node.attr}"]
            case ast.Constant(value=str(text)):
                attributes, is_own = [text], False
            case _:
                continue
        found = [
            name for name in attributes if _ATTRIBUTES.fullmatch(name) or (not is_own and _OF_OTHERS.fullmatch(name))
        ]
        yield from ((node.lineno, name) for name in (*filter(_MODULES.fullmatch, modules), *found))


def main() -> int:
    """Print each use that is not allowed, and return the exit code."""
    count = 0
    for file in sorted([*ROOT.glob("client/**/*.py"), *ROOT.glob("node/**/*.py")]):
        path = file.relative_to(ROOT).as_posix()
        allowed = next((names for start, names in ALLOWED.items() if path.startswith(start)), "")
        for line, name in forbidden(file.read_text(encoding="utf-8")):
            if not re.fullmatch(allowed, name):
                print(f"{path}:{line}: {name} may be used only in tallystick._inspection. Call a function there.")
                count += 1
    return min(count, 1)


if __name__ == "__main__":
    sys.exit(main())
