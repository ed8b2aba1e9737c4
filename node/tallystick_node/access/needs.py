"""The rights that a call needs, and the error for a missing one."""

from __future__ import annotations

import enum
import shlex
from typing import Final, NamedTuple

from tallystick.errors import Denied
from tallystick_node.access.permissions import Kind, Permissions
from tallystick_node.access.rules import Right
from tallystick_node.core.checks import is_name

_SHOWN_CHARS: Final = 256


class Reach(enum.StrEnum):
    """The objects that a grant must cover."""

    NAME = "name"
    PREFIX = "prefix"
    """All names with a prefix."""
    ANY = "any"
    """Anything in the namespace."""
    NAMESPACE = "namespace"
    """The namespace itself. The empty one stands for all, since only a grant for `*` matches it."""
    CLUSTER = "cluster"


class Need(NamedTuple):
    """A right to an object.

    Attributes:
        name: of an agent or a context, or a prefix of such names.
        instead: needs of which any one is enough in place of this one. A refusal does not name them.
        asked_as: the name or pattern in the request, if the right is to another object, such as a question's agent.
    """

    right: Right
    namespace: str = ""
    name: str = ""
    kind: Kind = Kind.AGENT
    reach: Reach = Reach.NAME
    instead: tuple[Need, ...] = ()
    asked_as: str = ""

    @classmethod
    def in_cluster(cls, right: Right) -> Need:
        """Return the need for one of the `CLUSTER_RIGHTS`."""
        return cls(right, reach=Reach.CLUSTER)

    @property
    def pattern(self) -> str:
        """The agents or contexts as a grant names them; empty if it is about none."""
        return f"{self.name}*" if self.reach is Reach.PREFIX else self.name

    @property
    def audited(self) -> str:
        """The name for the audit log; empty if there is none."""
        return self.asked_as or self.pattern

    def is_met(self, permissions: Permissions) -> bool:
        """Return whether an identity with these permissions has the right."""
        right, namespace, name, kind, reach, instead, _ = self
        if reach is Reach.CLUSTER:
            return permissions.in_cluster(right)
        granted = permissions.in_namespace(right, namespace)
        return (
            granted.is_whole
            or (reach is Reach.NAME and name in granted.of(kind))
            or (reach is Reach.PREFIX and granted.of(kind).covers_prefix(name))
            or (reach is Reach.ANY and bool(granted))
            or any(other.is_met(permissions) for other in instead)
        )


def denied(who: str, need: Need) -> Denied:
    """Return the error for a missing right. It is made of the request alone, so it does not reveal what exists."""
    need = need._replace(namespace=need.namespace[:_SHOWN_CHARS], name=need.name[:_SHOWN_CHARS])
    message = f"{who!r} lacks the right `{need.right}` {_place(need)}"
    if command := grant_command(who, need):
        message += f". An administrator can grant it with: {command}"
    metadata = {"right": need.right.value, "namespace": need.namespace, "object": ""}
    if need.reach in (Reach.NAME, Reach.PREFIX):
        metadata.update(object=need.pattern, kind=need.kind.value)
    return Denied(message, metadata=metadata)


def grant_command(who: str, need: Need) -> str:
    """Return the command that meets a need; empty if a name is not valid, since `*` in it would grant much more."""
    options: list[str] = []
    arguments = [who, need.right.value]
    if need.reach is Reach.NAMESPACE and not need.namespace:
        arguments.append("*")
    elif need.reach is not Reach.CLUSTER:
        if not is_name(need.namespace):
            return ""
        arguments.append(need.namespace)
    if need.reach in (Reach.NAME, Reach.PREFIX):
        is_all = need.reach is Reach.PREFIX and not need.name
        if not (is_all or is_name(need.name)):
            return ""
        options = [f"--{need.kind}", need.pattern]
    words = [*options, "--", *arguments] if who.startswith("-") else [*arguments, *options]
    return shlex.join(["tallystick", "access", "grant", *words])


def _place(need: Need) -> str:
    match need.reach:
        case Reach.CLUSTER:
            return "in this cluster"
        case Reach.NAMESPACE:
            return f"to the whole namespace {need.namespace!r}" if need.namespace else "to all namespaces"
        case Reach.ANY:
            return f"to anything in namespace {need.namespace!r}"
        case Reach.PREFIX:
            return f"to all {need.kind}s {need.pattern!r} in namespace {need.namespace!r}"
        case Reach.NAME:
            return f"to {need.kind} {need.name!r} in namespace {need.namespace!r}"
