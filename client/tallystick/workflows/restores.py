"""Warns when a run from before a restore makes an effect, since the old store may have executed it further.

The node's floor of epochs says when the store was restored. Children that are started again get their earlier keys but
a new time of creation, so the start of a child counts as an effect of its parent.
"""

from __future__ import annotations

import logging
from typing import Final

from tallystick._model.digests import digest_of
from tallystick._warnings import WarningCode, warn
from tallystick.runs.call import Call
from tallystick.runs.call_identity.identity import CHILD
from tallystick.runs.notes import DIVERGED
from tallystick.runs.replay import Replay
from tallystick.v1 import workflow_pb2

_STARTS: Final = ("agent.start", "agent.run")

logger = logging.getLogger(__name__)


class Restore:
    """The last restore of the store, as one execution sees it. `restored_unix_ms` is 0 if there was none."""

    def __init__(self, stored: workflow_pb2.RunInfo, replay: Replay, restored_unix_ms: int) -> None:
        self._stored, self._replay, self._restored_unix_ms = stored, replay, restored_unix_ms
        self.concerns_run: Final = (stored.link.created_unix_ms or stored.created_unix_ms) < restored_unix_ms

    def call_is_made(self, call: Call) -> None:
        """Check a call that has no outcome. Its warning is stored before it begins."""
        has_key = call.once_per is not None or (call.step is not None and call.step.step.takes_key)
        if has_key or call.label in _STARTS or call.label.startswith(CHILD):
            self.key_is_taken(call.name)

    def key_is_taken(self, name: str) -> None:
        """Warn once for each restore, but not for a call that the backup has, which only gets its own key again."""
        if not self.concerns_run:
            return
        notes, key = self._replay.notes, digest_of(["restored", self._restored_unix_ms])
        begun = self._replay.stored.get(name)
        if notes.get(DIVERGED, key) or (begun and begun.step and begun.step.begun_unix_ms < self._restored_unix_ms):
            return
        warning = (
            f"run {self._stored.id} of agent {self._stored.agent} was restored from a backup, and has reached an "
            "effect or a child that the backup doesn't have. If the old store had executed it further, a model may now "
            "choose other calls, which get new effect keys or the keys of different calls. Check at your services "
            "whether an effect of this run or its children has happened twice, or has got the result of another call"
        )
        warn(logger, warning, code=WarningCode.STORE_RESTORED)
        notes.add_warning(key, warning, code=WarningCode.STORE_RESTORED)
