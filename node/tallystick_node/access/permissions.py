"""The rights that rules give an identity. Without a grant there is no right."""

from __future__ import annotations

import enum
import unicodedata
from collections import defaultdict
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Final

from msgspec import Struct

from tallystick._model.names import quote
from tallystick_node.access import limits
from tallystick_node.access.identity import Identity
from tallystick_node.access.rules import ANYONE, ME, Grant, Right, Rules


class Kind(enum.StrEnum):
    """Kind of the objects that a grant names."""

    AGENT = "agent"
    CONTEXT = "context"


class Scope(Struct, frozen=True):
    """A set of names. No prefix begins with another one, and no name with a prefix; prefixes are sorted."""

    names: frozenset[str] = frozenset()
    prefixes: tuple[str, ...] = ()

    @classmethod
    def of(cls, patterns: Iterable[str], me: str) -> Scope:
        """Return the names that match one of the patterns, for a caller with the name `me`."""
        mine, names, wanted = quote(me), set[str](), set[str]()
        for pattern in patterns:
            (wanted if pattern.endswith("*") else names).add(pattern.removesuffix("*").replace(ME, mine))
        prefixes: list[str] = []
        for prefix in sorted(wanted):
            if not (prefixes and prefix.startswith(prefixes[-1])):
                prefixes.append(prefix)
        disjoint = tuple(prefixes)
        return cls(frozenset(name for name in names if not name.startswith(disjoint)), disjoint)

    def __bool__(self) -> bool:
        return bool(self.names or self.prefixes)

    def __contains__(self, name: str) -> bool:
        return name in self.names or name.startswith(self.prefixes)

    def covers_prefix(self, prefix: str) -> bool:
        """Return whether all names with this prefix are in it."""
        return prefix.startswith(self.prefixes)


EVERYTHING: Final = Scope(prefixes=("",))


class NamespaceRight(Struct, frozen=True):
    """The reach of one right in one namespace.

    Attributes:
        is_whole: a grant covers the namespace itself, not only agents or contexts in it.
    """

    agents: Scope = Scope()
    contexts: Scope = Scope()
    is_whole: bool = False

    def __bool__(self) -> bool:
        return bool(self.agents or self.contexts)

    def of(self, kind: Kind) -> Scope:
        """Return the agents or the contexts."""
        return self.agents if kind is Kind.AGENT else self.contexts


_WHOLE: Final = NamespaceRight(EVERYTHING, EVERYTHING, is_whole=True)


class Permissions:
    """The rights of one identity, under one version of the rules.

    Attributes:
        is_blocked: the identity or one of its groups is blocked, and has no right.
    """

    def __init__(self, name: str, grants: Sequence[Grant], *, is_blocked: bool = False) -> None:
        self._name = name
        self._grants = [(grant, Scope.of([grant.namespace], name)) for grant in grants if grant.namespace is not None]
        self._of_cluster = {right for grant in grants if grant.namespace is None for right in grant.may}
        if Right.OPERATE in self._of_cluster:
            self._of_cluster.add(Right.STATUS)
        self.is_admin: Final = Right.ADMIN in self._of_cluster
        self.is_blocked: Final = is_blocked
        self.in_namespace: Final = lru_cache(limits.SCOPES_IN_MEMORY)(self._in_namespace)
        """Returns the reach of a right in a namespace."""

    def in_cluster(self, right: Right) -> bool:
        """Return whether the identity has one of the `CLUSTER_RIGHTS`."""
        return self.is_admin or right in self._of_cluster

    def namespaces(self, right: Right) -> Scope:
        """Return the namespaces in which a grant gives this right."""
        if self.is_admin:
            return EVERYTHING
        return Scope.of([grant.namespace or "" for grant, _ in self._grants if right in grant.may], self._name)

    def _in_namespace(self, right: Right, namespace: str) -> NamespaceRight:
        grants = [grant for grant, namespaces in self._grants if right in grant.may and namespace in namespaces]
        if self.is_admin or any(grant.agents is None and grant.contexts is None for grant in grants):
            return _WHOLE
        return NamespaceRight(
            Scope.of([pattern for grant in grants for pattern in grant.agents or ()], self._name),
            Scope.of([pattern for grant in grants for pattern in grant.contexts or ()], self._name),
        )


class Policy:
    """Finds the permissions of identities under one version of the rules.

    Args:
        admins: administrators of this node, whatever the rules say.
    """

    def __init__(self, rules: Rules, admins: Iterable[str] = ()) -> None:
        self._admins = frozenset(admins)
        self._blocked = frozenset(map(_composed, rules.blocked))
        self._grants: dict[str, list[Grant]] = defaultdict(list)
        for grant in rules.grants:
            for name in grant.to:
                self._grants[name].append(grant)
        self._cached = lru_cache(limits.PERMISSIONS_IN_MEMORY)(self._permissions)

    def permissions(self, identity: Identity) -> Permissions:
        """Return the rights of an identity."""
        return self._cached(identity.name, identity.groups)

    def _permissions(self, name: str, groups: tuple[str, ...]) -> Permissions:
        names = (name, *groups)
        if not self._admins.isdisjoint(names):
            return Permissions(name, [Grant((name,), (Right.ADMIN,))])
        if not self._blocked.isdisjoint(map(_composed, names)):
            return Permissions(name, [], is_blocked=True)
        return Permissions(name, [grant for each in (*names, ANYONE) for grant in self._grants.get(each, ())])


def _composed(name: str) -> str:
    """Systems write accents in two ways. A block covers both, since nobody would notice that it misses."""
    return unicodedata.normalize("NFC", name)
