"""Parsers for the values of settings, given as text (flags and environment variables) or as TOML values.

All parsers raise ValueError with a message that says what was expected.
"""

from __future__ import annotations

import ipaddress
import math
import re
from collections.abc import Callable
from pathlib import Path
from typing import Final
from urllib.parse import parse_qsl, urlsplit

from tallystick_node.config.values import ArchiveSetting, Member, S3Location

_MEMBERS_MAX: Final = 9
_ARCHIVES_MAX: Final = 20
_NODE_ID: Final = re.compile(r"[a-z0-9]([a-z0-9-]{0,30}[a-z0-9])?")
_CLUSTER_ID: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
_SEPARATOR: Final = re.compile(r"\s*,\s*(?=[\w.-]+(?:=|://)|$)|(?<![,\s])\s+")
"""A member has a comma of its own, so a comma separates only before the start of an item."""
OFF: Final = "off"
"""Value of an address setting that disables the port."""
_EVERYWHERE: Final = ("0.0.0.0", "::")  # noqa: S104 - what is refused, not what is bound


def split_address(text: str, *, lowest_port: int = 1) -> tuple[str, int]:
    """Split "host:port"; an IPv6 host must be in brackets. Raises ValueError."""
    host, separator, port = text.rpartition(":")
    bracketed = host.startswith("[") and host.endswith("]")
    bare = host[1:-1] if bracketed else host
    if not separator or not bare or bracketed != (":" in bare) or not re.fullmatch(r"[A-Za-z0-9.:_%-]+", bare):
        raise ValueError(f'"{text}" is not an address; write host:port, e.g. 127.0.0.1:7420 or [::1]:7420')
    if not re.fullmatch(r"[0-9]{1,5}", port) or not lowest_port <= int(port) <= 65535:
        raise ValueError(f'"{text}" has no port between 1 and 65535')
    return bare, int(port)


def read_text(raw: object) -> str:
    """Parse text, and strip white space around it."""
    if not isinstance(raw, str) or not raw.strip():
        raise ValueError(f"expected text, not {raw!r}")
    return raw.strip()


def _matching(pattern: re.Pattern[str], rule: str) -> Callable[[object], str]:
    def read(raw: object) -> str:
        text = read_text(raw)
        if not pattern.fullmatch(text):
            raise ValueError(f'"{text}" is not a valid name: use {rule}')
        return text

    return read


read_node_id = _matching(_NODE_ID, "1 to 32 lower-case letters, digits and inner hyphens")
"""Parse a node id. Raises ValueError."""
read_cluster_id = _matching(_CLUSTER_ID, "1 to 64 letters, digits, dots, hyphens and underscores")
"""Parse the name of a cluster. Raises ValueError."""


def read_address(raw: object) -> str:
    """Parse an address to listen on, "host:port"."""
    text = read_text(raw)
    split_address(text)
    return text


def read_address_or_off(raw: object) -> str:
    """Parse an address to listen on, or "off"."""
    text = read_text(raw)
    return OFF if text.lower() == OFF else read_address(text)


def read_endpoint(raw: object) -> str:
    """Parse an address that others connect to; "0.0.0.0" and "::" are invalid. Raises ValueError."""
    text = read_address(raw)
    if split_address(text)[0] in _EVERYWHERE:
        raise ValueError(f"clients cannot connect to {text}; use a host name or IP address of that machine")
    return text


def read_path(raw: object) -> Path:
    """Parse a path; `~` is the home folder."""
    return raw if isinstance(raw, Path) else Path(read_text(raw)).expanduser()


def read_file(raw: object) -> Path:
    """Parse the path of an existing file."""
    path = read_path(raw)
    if not path.is_file():
        raise ValueError(f"{path} does not exist; `tallystick certs` creates certificates for development")
    return path


def read_flag(raw: object) -> bool:
    """Parse a boolean."""
    if isinstance(raw, bool):
        return raw
    words = {"1": True, "true": True, "yes": True, "on": True, "0": False, "false": False, "no": False, "off": False}
    if isinstance(raw, str) and raw.strip().lower() in words:
        return words[raw.strip().lower()]
    raise ValueError(f"expected true or false, not {raw!r}")


def integer(low: int, high: int) -> Callable[[object], int]:
    """Return a parser for integers in a range."""

    def read(raw: object) -> int:
        text = raw.strip().replace("_", "") if isinstance(raw, str) else ""
        number = int(text) if re.fullmatch(r"[0-9]{1,18}", text) else raw
        if isinstance(number, bool) or not isinstance(number, int) or not low <= number <= high:
            raise ValueError(f"expected a whole number from {low} to {high}, not {raw!r}")
        return number

    return read


def seconds(low: float, high: float) -> Callable[[object], float]:
    """Return a parser for seconds in a range."""

    def read(raw: object) -> float:
        try:
            number = float(raw) if isinstance(raw, (str, int, float)) and not isinstance(raw, bool) else math.nan
        except ValueError:
            number = math.nan
        if not low <= number <= high:
            raise ValueError(f"expected seconds from {low:g} to {high:g}, not {raw!r}")
        return number

    return read


def choice(*choices: str) -> Callable[[object], str]:
    """Return a parser for one of several words."""

    def read(raw: object) -> str:
        word = raw.strip().lower() if isinstance(raw, str) else raw
        if word not in choices:
            raise ValueError(f"expected one of {', '.join(choices)}, not {raw!r}")
        return str(word)

    return read


def _read_list(raw: object, form: str) -> list[str]:
    """Return the items of a list, or of one text with spaces or commas between them (environment variable)."""
    texts = [text for text in _SEPARATOR.split(raw) if text] if isinstance(raw, str) else raw
    if not isinstance(texts, (list, tuple)):
        raise ValueError(f'expected a list of "{form}", not {raw!r}')  # noqa: TRY004 - one class for all bad values
    return [read_text(text) for text in texts]


def _member(text: str) -> Member:
    node_id, _, endpoints = text.partition("=")
    peer, separator, client = endpoints.partition(",")
    if not separator:
        raise ValueError(f'"{text}" is not a member; write id=peer,client, e.g. a=127.0.0.1:7421,127.0.0.1:7420')
    return Member(read_node_id(node_id), read_address(peer), read_address(client))


def read_members(raw: object) -> tuple[Member, ...]:
    """Parse a list of members."""
    members = tuple(map(_member, _read_list(raw, "id=peer,client")))
    if len(members) > _MEMBERS_MAX:
        raise ValueError(f"{len(members)} members; the maximum is {_MEMBERS_MAX}")
    for what, names in {
        "id": [member.node_id for member in members],
        "endpoint": [
            endpoint.lower() for member in members for endpoint in (member.peer_endpoint, member.client_endpoint)
        ],
    }.items():
        for name in names:
            if names.count(name) > 1:
                raise ValueError(f'duplicate {what} "{name}"; each member needs its own')
    return members


def read_identities(raw: object) -> tuple[str, ...]:
    """Read a list of names of identities or groups.

    In one text, commas separate the names, which may then contain spaces. If it has no commas, spaces separate them.
    """
    if isinstance(raw, str):
        names = [name for name in raw.split(",") if name.strip()]
        raw = names if len(names) > 1 else raw.replace(",", " ").split()
    return tuple(_read_list(raw, "NAME"))


def read_origins(raw: object) -> tuple[str, ...]:
    """Parse a list of origins."""
    return tuple(map(_origin, _read_list(raw, "https://host:port")))


def _origin(text: str) -> str:
    """Return an origin as browsers send it: lower case, in ASCII, without a slash and without the default port."""
    found = re.fullmatch(r"(https?)://([^/\s:,\[]+|\[[0-9a-f:.]+\])(?::([0-9]{1,5}))?/?", text.lower())
    if found is None:
        raise ValueError(f'"{text}" is not an origin; write https://host or https://host:port, without a path')
    scheme, host, port = found.groups()
    host = f"[{ipaddress.IPv6Address(host[1:-1])}]" if host.startswith("[") else ".".join(map(_ascii, host.split(".")))
    is_default = port is None or int(port) == (443 if scheme == "https" else 80)
    return f"{scheme}://{host}" if is_default else f"{scheme}://{host}:{int(port)}"


def _ascii(label: str) -> str:
    """Return a part of a host name in Punycode. Python's codec `idna` would turn ß into ss, which is another host."""
    return label if label.isascii() else f"xn--{label.encode('punycode').decode()}"


def read_url(raw: object) -> str:
    """Parse an HTTP or HTTPS URL. The error does not repeat it, since it may contain a password."""
    url = read_text(raw)
    if not re.fullmatch(r"https?://[^/\s@?#]+(/[^\s?#]*)?", url, re.IGNORECASE):
        raise ValueError("write http://HOST:PORT or https://HOST:PORT, optionally with a path, and without a password")
    return url


def read_s3_location(text: str) -> S3Location:
    """Parse `s3://BUCKET/PREFIX?endpoint=URL&region=REGION`. Raises ValueError."""
    expected = "write s3://BUCKET/PREFIX, optionally with ?endpoint=https://HOST&region=REGION"
    parts = urlsplit(text)
    if parts.scheme != "s3":
        raise ValueError(f'"{text}": an archive is a folder or s3://BUCKET/PREFIX')
    try:
        pairs = parse_qsl(parts.query, keep_blank_values=True, strict_parsing=bool(parts.query))
    except ValueError:
        pairs = [("", "")]
    options = dict(pairs)
    if not re.fullmatch(r"[a-z0-9][a-z0-9.-]{1,62}", parts.netloc) or parts.fragment or len(options) != len(pairs):
        raise ValueError(f'"{text}" is not a valid S3 location: {expected}')
    endpoint = options.pop("endpoint", "")
    if options.keys() - {"region"} or (endpoint and not re.fullmatch(r"https?://[^/\s?]+/?", endpoint)):
        raise ValueError(f'"{text}" is not a valid S3 location: {expected}')
    return S3Location(parts.netloc, parts.path.strip("/"), endpoint, options.get("region", ""))


def _archive(text: str) -> ArchiveSetting:
    name, separator, place = text.partition("=")
    if not separator or not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}", name) or not place.strip():
        raise ValueError(
            f'"{text}" is not an archive; write NAME=FOLDER or NAME=s3://BUCKET/PREFIX, e.g. cold=/mnt/archive'
        )
    if "://" in place:
        return ArchiveSetting(name, read_s3_location(place))
    folder = Path(place).expanduser()
    if not folder.is_absolute():
        raise ValueError(f'the archive "{name}" has the relative path "{place}"; write an absolute path')
    return ArchiveSetting(name, folder)


def read_archives(raw: object) -> tuple[ArchiveSetting, ...]:
    """Parse a list of archives."""
    archives = tuple(map(_archive, _read_list(raw, "name=location")))
    names = [archive.name for archive in archives]
    for name in names:
        if names.count(name) > 1:
            raise ValueError(f'duplicate archive "{name}"; each needs its own name')
    if len(archives) > _ARCHIVES_MAX:
        raise ValueError(f"{len(archives)} archives; the maximum is {_ARCHIVES_MAX}")
    return archives
