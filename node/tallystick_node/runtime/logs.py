"""Formats the node's log on stderr, as JSON lines or as text.

A record has an event and fields: `log.info("leader elected", extra={"event": "leader_elected", "term": 4})`. Payloads
and secrets must not be logged.
"""

from __future__ import annotations

import json
import logging
import sys
from datetime import UTC, datetime
from typing import Final

from tallystick._common.printable import one_line

# Attributes of every record. All others come from `extra`.
_STANDARD: Final = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime", "color_message"}


def _fields(record: logging.LogRecord) -> dict[str, object]:
    return {name: value for name, value in vars(record).items() if name not in _STANDARD}


def _time(record: logging.LogRecord) -> str:
    time = datetime.fromtimestamp(record.created, UTC)
    return time.isoformat(timespec="milliseconds").replace("+00:00", "Z")


class JsonFormatter(logging.Formatter):
    """One JSON object per line: time, level, logger, event, message, further fields, and error with its traceback.

    Filter by `event`: the field of that name, or the message if there is none.
    """

    def format(self, record: logging.LogRecord) -> str:
        fields = _fields(record)
        message = record.getMessage()
        line: dict[str, object] = {
            "time": _time(record),
            "level": record.levelname.lower(),
            "logger": record.name,
            "event": fields.pop("event", message),
            "message": message,
        }
        for name, value in fields.items():
            line.setdefault(name, value)
        if record.exc_info:
            line["error"] = self.formatException(record.exc_info)
        return json.dumps(line, default=str, ensure_ascii=False)


class TextFormatter(logging.Formatter):
    """Formats lines such as `12:00:00.000 info  consensus: leader elected term=4`."""

    def format(self, record: logging.LogRecord) -> str:
        logger = record.name.removeprefix("tallystick_node.")
        line = f"{_time(record)[11:-1]} {record.levelname.lower():7} {logger}: {record.getMessage()}"
        line += "".join(f" {name}={value}" for name, value in _fields(record).items() if name != "event")
        line = one_line(line)  # names and reasons may come from clients
        return f"{line}\n{self.formatException(record.exc_info)}" if record.exc_info else line


def _is_worth_logging(record: logging.LogRecord) -> bool:
    """Leave out gRPC's error about an answer that it could not send, except at the level debug.

    That happens when the caller's deadline passes just as the node answers. gRPC ignores the failure if it already
    knows that the call has ended, and otherwise logs a traceback. An answer that is too large gives the same record,
    but its caller gets an error. An operation that gRPC refuses to start has another text, and stays in the log.
    """
    if not (record.exc_info and record.getMessage().startswith("ExecuteBatchError raised in core by servicer method")):
        return True
    is_unsent = str(record.exc_info[1]).startswith('Failed "execute_batch"')
    return not is_unsent or logging.getLogger().isEnabledFor(logging.DEBUG)


def set_up(level: str, log_format: str) -> None:
    """Write all logs to stderr. Called once, by the node's process.

    Args:
        level: debug, info, warning or error.
        log_format: json or text.
    """
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(JsonFormatter() if log_format == "json" else TextFormatter())
    logging.basicConfig(level=level.upper(), handlers=[handler], force=True)
    logging.getLogger("grpc._cython.cygrpc").addFilter(_is_worth_logging)
