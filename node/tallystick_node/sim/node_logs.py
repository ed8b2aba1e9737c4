"""Keeps the last log lines of each simulated node, with their virtual times, for the report of a failed test.

All nodes share the loggers of this process. While a cluster is open these also emit INFO, such as elections; the
program's own handlers still get only the levels that it has enabled. If it has none, nothing is printed.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import deque
from typing import Final

from tallystick_node.sim.loop import START_S, SimLoop, current_process

LINES_KEPT: Final = 15
"""A report has this many lines of each node, the newest."""
_LINE_CHARS: Final = 300
_LOWERED: Final = logging.INFO - 1
"""Enables INFO, and differs from the levels that a program sets."""
_NO_FIELDS: Final = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime", "event"}


class NodeLogs:
    """Log lines of the nodes that run on one loop."""

    def __init__(self, loop: SimLoop) -> None:
        self._loop = loop
        self._lines: dict[str, deque[str]] = {}
        self._silencer = logging.NullHandler()  # without any handler, Python prints warnings to stderr

    def open(self) -> None:
        """Keep the lines of all modules that are imported by now; it may be called again."""
        _FILTER.add(self._loop, self)
        logging.getLogger("tallystick_node").addHandler(self._silencer)

    def close(self) -> None:
        """Keep no further lines."""
        _FILTER.remove(self._loop)
        logging.getLogger("tallystick_node").removeHandler(self._silencer)

    def add(self, node_id: str, record: logging.LogRecord) -> None:
        """Keep a record of a node."""
        text = record.getMessage()
        text += "".join(f" {name}={value}" for name, value in vars(record).items() if name not in _NO_FIELDS)
        if record.exc_info:
            text += f" {record.exc_info[1]!r}"
        line = f"{self._loop.now_s - START_S:9.3f} s  {record.levelname.lower():7} {text[:_LINE_CHARS]}"
        self._lines.setdefault(node_id, deque(maxlen=LINES_KEPT)).append(line)

    def text(self) -> str:
        """Return the lines, node by node."""
        return "\n".join("\n".join((f"--- node {name}", *lines)) for name, lines in sorted(self._lines.items()))


class _Filter(logging.Filter):
    """Gives each record to the cluster whose node logs it, and drops those that only `_LOWERED` enabled.

    A handler would not do: the program's handlers would get the further records too.
    """

    def __init__(self) -> None:
        super().__init__()
        self._clusters: dict[asyncio.AbstractEventLoop, NodeLogs] = {}

    def add(self, loop: SimLoop, logs: NodeLogs) -> None:
        self._clusters[loop] = logs
        for logger in _loggers():
            logger.addFilter(self)
            if logger.level == logging.NOTSET and logger.getEffectiveLevel() > logging.INFO:
                logger.setLevel(_LOWERED)

    def remove(self, loop: SimLoop) -> None:
        self._clusters.pop(loop, None)
        if not self._clusters:
            for logger in _loggers():
                logger.removeFilter(self)
                if logger.level == _LOWERED:
                    logger.setLevel(logging.NOTSET)

    def filter(self, record: logging.LogRecord) -> bool:
        process = current_process()
        if process is not None and record.levelno >= logging.INFO:
            with contextlib.suppress(RuntimeError, KeyError):  # no loop runs, or its cluster is ending
                self._clusters[asyncio.get_running_loop()].add(process.name, record)
        logger = logging.getLogger(record.name)
        while logger.level in (logging.NOTSET, _LOWERED) and logger.parent is not None:
            logger = logger.parent
        return record.levelno >= logger.level


def _loggers() -> list[logging.Logger]:
    """Return the loggers of the node's modules."""
    known = list(logging.root.manager.loggerDict.items())
    return [each for name, each in known if name.startswith("tallystick_node.") and isinstance(each, logging.Logger)]


_FILTER: Final = _Filter()
