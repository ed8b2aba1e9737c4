"""The lines of the audit log, and their hash chain.

A line is a JSON object in printable ASCII. It starts with its number `n` and ends with `h`: the SHA-256 of the previous
line's `h` (64 hex digits) followed by this line without `,"h":"..."` and without its line end. A line has either
`call`, or `event` if it is about the log itself. Each file starts with the event `file_started`.
"""

from __future__ import annotations

import functools
import hashlib
import json
import re
import time
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import orjson

from tallystick_node.access.audit import limits
from tallystick_node.access.identity import Identity

FORMAT: Final = 1
FILE_STARTED: Final = "file_started"

_NUMBER: Final = re.compile(rb'\{"n":([1-9][0-9]{0,18}),')
HASH_MEMBER: Final = re.compile(rb',"h":"([0-9a-f]{64})"\}')
_HASH_MEMBER_BYTES: Final = 72
_CUT: Final = "..."

type Details = Mapping[str, str | int]
"""Further members of a line."""

type Call = tuple[float, Identity | None, str, str, str, Sequence[str], str, float, int, Details | None]
"""Unix time in seconds, and the arguments of `AuditLog.record`."""


class Head(NamedTuple):
    """Number and hash of a line. The hash covers all lines up to it."""

    n: int = 0
    h: str = "0" * 64


class Header(NamedTuple):
    """Members of the first line of a file.

    Attributes:
        file: number of the file.
        deleted: the node has deleted the files up to this number, because of `audit_kept_bytes`.
        previous: `h` of the last line of the file before.
    """

    format: int
    file: int
    cluster: str
    node: str
    deleted: int
    previous: str


def cut(text: str) -> str:
    """Return a text of at most `TEXT_CHARS` characters."""
    return text if len(text) <= limits.TEXT_CHARS else text[: limits.TEXT_CHARS - len(_CUT)] + _CUT


def call_body(call: Call) -> bytes:
    """Return the line of a call, without `n` and `h`."""
    unix_s, identity, source, method, namespace, names, result, duration_s, rules, details = call
    members = {
        "time": _time(unix_s),
        "who": None if identity is None else cut(identity.name),
        "by": None if identity is None else identity.by,
        "from": source,
        "call": method,
        "ns": namespace,
        "names": names,
        "result": result,
        "ms": round(duration_s * 10_000) / 10,
        "rules": rules,
    }
    if details:
        members.update(details)
    return _encode(members)


def event_body(event: str, details: Details) -> bytes:
    """Return a line about the log itself, without `n` and `h`."""
    return _encode({"time": _time(time.time()), "event": event, **details})


def chain(head: Head, bodies: Sequence[bytes], room_bytes: int) -> tuple[bytes, Head]:
    """Return as many lines after `head` as fit into `room_bytes`, and the new head."""
    n, h = head.n, head.h.encode()
    lines = []
    for body in bodies:
        start = b'{"n":%d,%b' % (n + 1, body[1:-1])
        room_bytes -= len(start) + _HASH_MEMBER_BYTES + 1
        if room_bytes < 0:
            break
        n, h = n + 1, hashlib.sha256(b"%b%b}" % (h, start)).hexdigest().encode()
        lines.append(b'%b,"h":"%b"}\n' % (start, h))
    return b"".join(lines), Head(n, h.decode())


def head_of(line: bytes) -> Head | None:
    """Return the number and hash that a line states; None if it lacks them. The line has no line end."""
    number, ending = _NUMBER.match(line), HASH_MEMBER.fullmatch(line[-_HASH_MEMBER_BYTES:])
    return Head(int(number[1]), ending[1].decode()) if number and ending else None


def hash_of(previous: str, line: bytes) -> str:
    """Return the `h` that a line must have after a line with the hash `previous`."""
    return hashlib.sha256(b"%b%b}" % (previous.encode(), line[:-_HASH_MEMBER_BYTES])).hexdigest()


def header_of(line: bytes) -> Header | None:
    """Return the members of the first line of a file; None if it is not such a line."""
    try:
        members = orjson.loads(line)
        header = Header(*(members[name] for name in Header._fields))
        is_header = members["event"] == FILE_STARTED
    except ValueError, KeyError, TypeError:
        return None
    is_typed = tuple(map(type, header)) == (int, int, str, str, int, str)
    return header if is_header and is_typed else None


def _encode(members: Mapping[str, object]) -> bytes:
    """Escape all but printable ASCII, so that no caller's text ends a line or controls a terminal."""
    try:
        encoded = orjson.dumps(members)
        if encoded.isascii() and 0x7F not in encoded:
            return encoded
    except TypeError:  # half of a surrogate pair
        pass
    return json.dumps(members, separators=(",", ":"), default=str).encode()


def _time(unix_s: float) -> str:
    second, ms = divmod(int(unix_s * 1000), 1000)
    return f"{_second(second)}.{ms:03}Z"


@functools.lru_cache(maxsize=2)
def _second(unix_s: int) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(unix_s))
