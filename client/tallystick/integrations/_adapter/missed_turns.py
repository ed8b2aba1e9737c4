"""A retried turn continues with the history that it had loaded, so its model doesn't see the turns saved since.

One of those may have served the same request, as when a user has sent a failed message again.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from tallystick._model.digests import digest_of
from tallystick._model.divergence import Divergence
from tallystick._model.json import JSON
from tallystick.integrations._adapter.ends import is_cut_for_good
from tallystick.runs.scope import Scope, outside_runs
from tallystick.workflows.execution import execution_of

type MissedCalls = set[tuple[str, str]] | None
"""The tool and the digest of the arguments for each call in those turns, or None if there is no such turn."""


class MissedTurns:
    """What the conversation of one loop has got from other turns since the loop loaded it.

    Attributes:
        read: the adapter sets it if the loop has a conversation. An execution reads only once.
    """

    def __init__(self) -> None:
        self.read: Callable[[], Awaitable[MissedCalls]] | None = None
        self._calls: MissedCalls = None

    async def check(self, scope: Scope, loop_id: JSON, label: str, arguments_digest: str) -> None:
        """Hold the run before a retry makes a tool call that one of those turns has made too."""
        replay, execution = scope.run.replay, execution_of(scope)
        if execution is None or is_cut_for_good(scope):
            return
        key = digest_of(["missed turns", scope.id, loop_id, replay.retries])
        with execution.suspension.calling(scope):
            if self.read:
                with scope.order.looking(), execution.suspension.reaching_store():
                    self._calls, self.read = await self.read(), None
            if (label.removeprefix("tool/"), arguments_digest) in (self._calls or ()):
                message = (
                    f"A retried turn calls {label}, and another turn has made that call with the same arguments since "
                    "this one began. That turn may have served the same request. Cancel this run, or choose `repeat`."
                )
                with outside_runs():
                    await replay.journal.confirm(scope, key, Divergence("missed_turn", message, label))
