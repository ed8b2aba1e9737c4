"""Guards calls that are handled together. A refusal concerns only its own call."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import Any, cast

from tallystick.errors import Denied, Reason, TallystickError, Undecided
from tallystick_node.access.active_rules import RECHECK, RevokedInGroupError
from tallystick_node.access.audit.log import OK
from tallystick_node.access.guard import CANCELLED, Admission, Principal, Requirement
from tallystick_node.api.call_methods import Together
from tallystick_node.api.calls import Context


def guard_together(name: str, requirement: Requirement, together: Together) -> Together:
    """Return the way to handle calls together that checks each of them."""

    def key(request: Any, client: Any) -> Hashable | None:
        # A refused call runs alone, so that its time does not reveal whether its agent exists.
        return together.key(request, client) if client.caller.principal.may(requirement, request) else None

    async def handle(requests: Sequence[Any], contexts: Sequence[Context]) -> Sequence[Any]:
        calls = [
            Admission(cast("Principal", cast("Any", context).principal), name, requirement, request)
            for request, context in zip(requests, contexts, strict=True)
        ]
        return await _Group(together, calls, requests, contexts).serve()

    return Together(key, handle)


class _Group:
    """`_running` has the indexes of the calls that are still served."""

    def __init__(
        self, together: Together, calls: Sequence[Admission], requests: Sequence[Any], contexts: Sequence[Context]
    ) -> None:
        self._together = together
        self._calls = calls
        self._requests = requests
        self._contexts = contexts
        self._results: list[Any] = [None] * len(calls)
        self._running: list[int] = []
        self._is_partly_committed = False

    async def serve(self) -> list[Any]:
        """Return a response or an error for each call."""
        for at, call in enumerate(self._calls):
            try:
                call.admit_now()
                self._running.append(at)
            except TallystickError as error:
                self._results[at] = error
        RECHECK.set(self._recheck)
        unfinished = CANCELLED
        try:
            while self._running:  # each further round has fewer calls
                await self._round()
        except Exception:
            unfinished = Reason.INTERNAL
            raise
        finally:
            for call, result in zip(self._calls, self._results, strict=True):
                call.end(result.reason if isinstance(result, TallystickError) else unfinished if result is None else OK)
        return self._results

    async def _round(self) -> None:
        running = self._running
        try:
            results = await self._together.handle(
                [self._requests[at] for at in running], [self._contexts[at] for at in running]
            )
        except RevokedInGroupError as revoked:
            self._is_partly_committed |= revoked.is_partly_committed
            self._end_unrepeatable()
            return
        except TallystickError as error:
            results = [error] * len(running)
        for at, result in zip(running, results, strict=True):
            if self._results[at] is None:
                self._results[at] = result
        self._running = []

    def _recheck(self) -> None:
        is_revoked = False
        for at in self._running:
            try:
                self._calls[at].recheck()
            except Denied as error:
                self._results[at], is_revoked = error, True
        if is_revoked:
            raise RevokedInGroupError

    def _end_unrepeatable(self) -> None:
        """Keep the calls that can be handled again. A group may be several proposals, of which some are committed."""
        for at in self._running:
            if self._is_partly_committed and isinstance(self._results[at], Denied):
                self._results[at] = Undecided(f"the write may have been committed; then: {self._results[at].message}")
            elif self._results[at] is None and getattr(self._requests[at], "idempotency_key", None) == "":
                self._results[at] = Undecided(
                    "the access rules changed during this write, which has no idempotency key"
                )
        self._running = [at for at in self._running if self._results[at] is None]
