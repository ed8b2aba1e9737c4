"""The rules that this node has applied, and the check of the call that is being served."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from contextvars import Context, ContextVar, copy_context
from typing import Final

from tallystick.errors import Invalid
from tallystick_node.access.permissions import Policy
from tallystick_node.access.rules import Mode, Rules, parse_rules

log: Final = logging.getLogger(__name__)

RECHECK: Final[ContextVar[Callable[[], None] | None]] = ContextVar("recheck", default=None)
"""Checks the client's call that this task serves against the active rules, and raises `Denied` if they refuse it.

It costs next to nothing while they have not changed. `ReplicatedLog` calls it before each proposal and after the wait
of a read. It is None in the node's own tasks, which are not subject to the rules.
"""


def without_recheck() -> Context:
    """Return the context for a task that a call starts but that works for the node, or for several callers."""
    context = copy_context()
    context.run(RECHECK.set, None)
    return context


class ActiveRules:
    """The newest access document that this node has applied.

    Attributes:
        position: global position of that document; 0 if there is none.
        has_document: False also after an empty one.
        is_unreadable: this version cannot read it, so that only `admins` have rights.
    """

    def __init__(self, admins: Iterable[str] = ()) -> None:
        self.admins: Final = frozenset(admins)
        self.position = 0
        self.rules = Rules()
        self.policy = Policy(self.rules, self.admins)
        self.has_document = self.is_unreadable = False
        self._listeners: dict[Callable[[], None], None] = {}  # ordered, for simulations

    def update(self, position: int, document: bytes) -> None:
        """Use a document from now on; an empty one means no rules. Does nothing if the position is the same."""
        if position == self.position:
            return
        try:
            self.rules, self.is_unreadable = parse_rules(document) if document else Rules(), False
        except Invalid as error:
            extra = {"event": "access_unreadable", "position": position, "why": error.message}
            log.error("the access rules cannot be read: only access_admins are served", extra=extra)
            self.rules, self.is_unreadable = Rules(Mode.ENFORCE), True
        self.has_document = bool(document)
        self.position, self.policy = position, Policy(self.rules, self.admins)
        for listener in list(self._listeners):
            listener()

    def subscribe(self, listener: Callable[[], None]) -> Callable[[], None]:
        """Call a function, which must not raise, after each change. Return a function that ends this."""
        self._listeners[listener] = None
        return lambda: self._listeners.pop(listener, None)
