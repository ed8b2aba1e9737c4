"""The access document: its values, and how it is read and written. `permissions.py` has its meaning."""

from __future__ import annotations

import difflib
import enum
import re
from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass
from typing import Any, Final

from msgspec import Struct, field

from tallystick.errors import Invalid, Reason
from tallystick_node.access import limits
from tallystick_node.access.identity import is_plain_name
from tallystick_node.core.json_values import JsonObject, JsonValue, canonical_json, parse_json

FORMAT: Final = 1
ANYONE: Final = "*"
"""In `to`: each caller with an identity."""
ME: Final = "{me}"
"""In a pattern: the caller's name, as `tallystick.quote` writes it."""

_PATTERN: Final = re.compile(r"\*|(?:[A-Za-z0-9]|\{me\})(?:[A-Za-z0-9._:/@-]|\{me\}){0,199}\*?")
_TOKEN_ID: Final = re.compile("[0-9a-f]{8}")
_SHA256: Final = re.compile("[0-9a-f]{64}")


class Mode(enum.StrEnum):
    """`LOG` is a dry run: refusals are logged, audited and counted, and the calls are served."""

    OFF = "off"
    LOG = "log"
    ENFORCE = "enforce"


class Right(enum.StrEnum):
    """`ADMIN` includes all others, and `OPERATE` includes `STATUS`."""

    READ = "read"
    WRITE = "write"
    DELETE = "delete"
    MANAGE = "manage"
    ANSWER = "answer"
    SEND = "send"
    STATUS = "status"
    OPERATE = "operate"
    BACKUP = "backup"
    ADMIN = "admin"


CLUSTER_RIGHTS: Final = frozenset({Right.STATUS, Right.OPERATE, Right.BACKUP, Right.ADMIN})
"""Rights that belong to no namespace."""


@dataclass(frozen=True, slots=True)
class Grant:
    """Rights for some identities. Without `agents` and `contexts` it covers the namespace, else what they list.

    Attributes:
        namespace: a pattern; None for rights of the cluster.
        agents, contexts: patterns: a name, or a prefix and `*`.
    """

    to: tuple[str, ...]
    may: tuple[Right, ...]
    namespace: str | None = None
    agents: tuple[str, ...] | None = None
    contexts: tuple[str, ...] | None = None


@dataclass(frozen=True, slots=True)
class Token:
    """A static token. Only the hash of its text is stored."""

    name: str
    sha256: str
    expires_unix_ms: int | None = None


class Rules(Struct, frozen=True):
    """The content of an access document. `blocked` names identities and groups, and overrides every grant."""

    mode: Mode = Mode.OFF
    grants: tuple[Grant, ...] = ()
    blocked: tuple[str, ...] = ()
    tokens: Mapping[str, Token] = field(default_factory=dict)

    def to_json(self) -> JsonObject:
        """Return the document, with its members in the order in which people read them."""
        return {
            "format": FORMAT,
            "mode": self.mode.value,
            "grants": [_given(asdict(grant)) for grant in self.grants],
            "blocked": list(self.blocked),
            "tokens": {token_id: _given(asdict(token)) for token_id, token in self.tokens.items()},
        }

    def encode(self) -> bytes:
        """Return the document as it is stored.

        Raises:
            Invalid: `TOO_LARGE`.
        """
        document = canonical_json(self.to_json())
        if len(document) > limits.DOCUMENT_BYTES:
            raise _too_large(document)
        return document


def first_rules(admins: Collection[str]) -> Rules:
    """Return the rules with which a new cluster with TLS begins: they are enforced, and only `admins` have rights."""
    names = tuple(sorted(filter(_is_identity, set(admins))))
    return Rules(Mode.ENFORCE, (Grant(names, (Right.ADMIN,)),) if names else ())


def check_size(document: bytes) -> None:
    """Refuse a document that is too large in any form, without the work of parsing it.

    White space and escapes don't count, since the limit is that of the stored form.

    Raises:
        Invalid: `TOO_LARGE`.
    """
    saved_bytes = sum(map(document.count, (b" ", b"\t", b"\r", b"\n", b"\\/"))) + 5 * document.count(b"\\u")
    if len(document) - saved_bytes > limits.DOCUMENT_BYTES:
        raise _too_large(document)


def _too_large(document: bytes) -> Invalid:
    return Invalid(
        f"the access document has {len(document)} bytes; the limit is {limits.DOCUMENT_BYTES}",
        reason=Reason.TOO_LARGE,
        metadata={"limit": str(limits.DOCUMENT_BYTES)},
    )


def parse_rules(document: bytes) -> Rules:
    """Read an access document. Unknown members are refused, since a misspelt `agents` would open a whole namespace.

    Raises:
        Invalid: it is not valid; `metadata["path"]` is the place of the mistake.
    """
    members = _object(parse_json(document, "document"), "", ("format", "mode"), ("grants", "blocked", "tokens"))
    if members["format"] != FORMAT or isinstance(members["format"], bool):
        raise _invalid("/format", f"this version reads format {FORMAT}")
    grants, tokens = _list(members.get("grants", []), "/grants"), members.get("tokens", {})
    if not isinstance(tokens, dict):
        raise _invalid("/tokens", "must be an object")
    return Rules(
        _choice(Mode, members["mode"], "/mode"),
        tuple(_grant(grant, f"/grants/{at}") for at, grant in enumerate(grants)),
        _identities(members.get("blocked", []), "/blocked"),
        {token_id: _token(token_id, token) for token_id, token in tokens.items()},
    )


def _grant(value: JsonValue, path: str) -> Grant:
    members = _object(value, path, ("to", "may"), ("namespace", "agents", "contexts"))
    to = _identities(members["to"], f"{path}/to", may_be_anyone=True)
    may = tuple(_choice(Right, right, f"{path}/may") for right in _list(members["may"], f"{path}/may"))
    if not to or not may:
        raise _invalid(path, "`to` and `may` must not be empty")
    if CLUSTER_RIGHTS.issuperset(may):
        _object(value, path, ("to", "may"), (), why="these rights are for the whole cluster")
        return Grant(to, may)
    if of_cluster := sorted(CLUSTER_RIGHTS.intersection(may)):
        raise _invalid(f"{path}/may", f"`{of_cluster[0]}` is for the whole cluster: give it in a grant of its own")
    if "namespace" not in members:
        raise _invalid(path, 'these rights need a `namespace`; "*" stands for all')
    agents, contexts = (
        tuple(_pattern(each, f"{path}/{kind}") for each in _list(members[kind], f"{path}/{kind}"))
        if kind in members
        else None
        for kind in ("agents", "contexts")
    )
    return Grant(to, may, _pattern(members["namespace"], f"{path}/namespace"), agents, contexts)


def _token(token_id: str, value: JsonValue) -> Token:
    if _TOKEN_ID.fullmatch(token_id) is None:
        raise _invalid("/tokens", "the id of a token has 8 hex digits")
    path = f"/tokens/{token_id}"
    members = _object(value, path, ("name", "sha256"), ("expires_unix_ms",))
    name, sha256, expires = members["name"], members["sha256"], members.get("expires_unix_ms")
    if not isinstance(name, str) or not is_plain_name(name):
        raise _invalid(f"{path}/name", f"must have 1 to {limits.IDENTITY_CHARS} characters, and none of : * {{")
    if not isinstance(sha256, str) or _SHA256.fullmatch(sha256) is None:
        raise _invalid(f"{path}/sha256", "must be 64 hex digits")
    if expires is not None and (not isinstance(expires, int) or isinstance(expires, bool)):
        raise _invalid(f"{path}/expires_unix_ms", "must be an integer")
    return Token(name, sha256, expires)


def _identities(value: JsonValue, path: str, *, may_be_anyone: bool = False) -> tuple[str, ...]:
    names = []
    for name in _list(value, path):
        if not isinstance(name, str) or not (_is_identity(name) or (may_be_anyone and name == ANYONE)):
            raise _invalid(
                path, f"{name!r:.60} is not a name, `oidc:SUBJECT` or `group:NAME`; there are no patterns here"
            )
        names.append(name)
    return tuple(names)


def _is_identity(name: str) -> bool:
    kind, _, rest = name.partition(":")
    return is_plain_name(name) or (kind in ("oidc", "group") and bool(rest))


def _pattern(value: JsonValue, path: str) -> str:
    if not isinstance(value, str) or _PATTERN.fullmatch(value) is None:
        raise _invalid(path, f"{value!r:.60} is not a name, or a prefix followed by `*`; it may contain {ME}")
    return value


def _choice[Choice: enum.StrEnum](kind: type[Choice], value: JsonValue, path: str) -> Choice:
    for each in kind:
        if isinstance(value, str) and value.lower() == each:
            return each
    raise _invalid(path, f"{value!r:.60} is not one of {', '.join(kind)}")


def _list(value: JsonValue, path: str) -> list[JsonValue]:
    if not isinstance(value, list):
        raise _invalid(path, "must be a list")
    return value


def _object(
    value: JsonValue, path: str, needed: Collection[str], optional: Collection[str], *, why: str = ""
) -> JsonObject:
    if not isinstance(value, dict):
        raise _invalid(path, "must be an object")
    known = [*needed, *optional]
    for name in value:
        if name not in known:
            near = [f"did you mean `{each}`?" for each in difflib.get_close_matches(name, known, n=1)]
            advice = why or (near[0] if near else f"only {', '.join(known)} do")
            raise _invalid(path, f"{name!r:.60} does not belong here: {advice}")
    for name in needed:
        if name not in value:
            raise _invalid(path, f"`{name}` is missing")
    return value


def _given(members: Mapping[str, Any]) -> JsonValue:
    given = {name: value for name, value in members.items() if value is not None}
    return {name: [str(each) for each in value] if isinstance(value, tuple) else value for name, value in given.items()}


def _invalid(path: str, why: str) -> Invalid:
    return Invalid(f"access document, at {path or 'its root'}: {why}", metadata={"field": "document", "path": path})
