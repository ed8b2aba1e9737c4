"""The base class of the sources of secrets, the environment as a source, and the lists of what a source may read."""

from __future__ import annotations

import abc
import os
import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from fnmatch import fnmatchcase
from typing import ClassVar, Final

from tallystick.errors import Denied, Invalid, NotFound, Reason, Unavailable

_NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_PATTERN: Final = re.compile(r"[A-Za-z0-9_*]+")
_OWN: Final = "TALLYSTICK_"

_PATH_PART: Final = r"(?!\.++(?:[/#]|\Z))[A-Za-z0-9_+=.@!-]++"
_PATH: Final = re.compile(rf"/?{_PATH_PART}(?>(?:/{_PATH_PART})*)(?:#[A-Za-z0-9_+=.@:/-]++)?")
"""No part is empty or only dots, and the path has no `%`, `?`, `\\` or `:`. Names that AWS manages have a `!`."""


class SecretSource(abc.ABC):
    """A place where secrets are kept, with the names that may be read. Subclass it for another service.

    Attributes:
        scheme: the part of its references before the colon, in lower case.
        cache_s: how long a fetched value is used.
    """

    scheme: ClassVar[str]
    cache_s: float = 0.0

    @abc.abstractmethod
    def allows(self, name: str) -> bool:
        """Return whether the part of a reference after the colon may be fetched. A model may have written it."""

    @abc.abstractmethod
    def fetch(self, name: str, timeout_s: float) -> str:
        """Return the value for an allowed name. It is called on a thread.

        Raises:
            NotFound, Denied, Unavailable: with a message that has no secret.
        """


class Env(SecretSource):
    """Variables of this process's environment, for references such as `env:CRM_KEY`.

    Example:
        client = tallystick.connect("./agents", secrets=[Env("CRM_*", "SMTP_PASSWORD")])

    Args:
        allow: names of variables, in which `*` matches any characters. It does not match those that begin with
            `TALLYSTICK_`, which hold the keys of the store.

    Raises:
        Invalid: there is no name, or one has other characters than letters, digits, `_` and `*`.
    """

    scheme = "env"

    def __init__(self, *allow: str) -> None:
        if not allow or not all(isinstance(each, str) and _PATTERN.fullmatch(each) for each in allow):
            raise Invalid('name the variables that may be read, as in Env("CRM_*")', metadata={"field": "allow"})
        self._allow = allow

    def __repr__(self) -> str:
        return f"Env({', '.join(map(repr, self._allow))})"

    def allows(self, name: str) -> bool:
        """Return whether the variable is one of the allowed ones."""
        if not _NAME.fullmatch(name):
            return False
        if name.upper().startswith(_OWN):
            return name in self._allow
        return any(fnmatchcase(name, each) for each in self._allow)

    def fetch(self, name: str, timeout_s: float) -> str:  # noqa: ARG002 - the signature of all sources
        """Return the variable's value. Raises `NotFound` if it is not set or empty."""
        if not (value := os.environ.get(name)):
            raise NotFound(f"the variable {name} is not set", reason=Reason.SECRET_NOT_FOUND)
        return value


def checked_cache_s(cache_s: float) -> float:
    """Return the argument `cache_s`. Raises `Invalid` if it is below 0."""
    if not cache_s >= 0:
        raise Invalid("cache_s must be at least 0", metadata={"field": "cache_s"})
    return cache_s


def member(members: object, field: str) -> str:
    """Return a field of a secret as text. Raises `NotFound` unless it is a string or an integer."""
    value = members.get(field) if isinstance(members, dict) else None
    if type(value) not in (str, int):
        raise NotFound("the secret has no such field with a string", reason=Reason.SECRET_NOT_FOUND)
    return str(value)


@contextmanager
def service_errors() -> Iterator[None]:
    """Convert the errors of Vault and AWS to those of `Secrets.resolve`."""
    from tallystick._common.encryption.key_services import ServiceDownError, ServiceRefusedError

    try:
        yield
    except ServiceDownError as error:
        raise Unavailable(str(error), reason=Reason.SECRET_UNAVAILABLE) from None
    except ServiceRefusedError as error:
        if error.code in ("ResourceNotFoundException", "InvalidRequestException"):  # the second: it is being deleted
            raise NotFound(str(error), reason=Reason.SECRET_NOT_FOUND) from None
        raise Denied(str(error), reason=Reason.SECRET_NOT_ALLOWED) from None


class AllowList:
    """What a source may read: paths, each with all below it, and single fields (`path#field`).

    A model may have written the reference, so a path has only one spelling.

    Raises:
        Invalid: it is empty, or an entry is not a path.
    """

    def __init__(self, entries: Iterable[str], *, example: str) -> None:
        given = [entries] if isinstance(entries, str) else list(entries)
        self._entries = [each.removesuffix("/") for each in given if isinstance(each, str)]
        if not given or len(self._entries) < len(given) or not all(map(_PATH.fullmatch, self._entries)):
            raise Invalid(
                f"allow is a list of paths such as [{example!r}], without `*`, `..` or `:`; each allows all below it",
                metadata={"field": "allow"},
            )

    def __repr__(self) -> str:
        return repr(self._entries)

    def has(self, name: str) -> bool:
        """Return whether `path` or `path#field` may be read."""
        path = name.partition("#")[0]
        return _PATH.fullmatch(name) is not None and any(
            each in (name, path) or path.startswith(f"{each}/") for each in self._entries
        )
