"""The highest position of each group that a client has written or read.

Session reads carry these positions, and a node answers once it has applied them.
"""

from __future__ import annotations

from typing import Final

from tallystick._model.convert import revision_message
from tallystick._model.log import Consistency, Revision
from tallystick.errors import Compacted, TallystickError
from tallystick.v1 import common_pb2

MAX_GROUPS: Final = 1024
"""Maximum number of groups, of which a cluster has a few. Above it, the one that changed longest ago is removed."""

_LINEARIZABLE: Final = common_pb2.ReadOptions(consistency=common_pb2.CONSISTENCY_LINEARIZABLE)
_LOCAL: Final = common_pb2.ReadOptions(consistency=common_pb2.CONSISTENCY_LOCAL)


class Session:
    """The highest position of each group."""

    def __init__(self) -> None:
        self._positions: dict[int, int] = {}
        self._options: common_pb2.ReadOptions | None = None
        self._floor_group = self._epoch_floor = 0

    def saw_header(self, header: common_pb2.ResponseHeader) -> None:
        """Record the revision of a response, and the floor of epochs if the cluster was restored."""
        self.saw(header.revision)
        if header.epoch_floor:
            self._floor_group, self._epoch_floor = header.revision.group, header.epoch_floor

    def epoch_floor(self, group: int) -> int:
        """Return the number above which new epochs must be, after a response with a revision of this group."""
        return self._epoch_floor if group == self._floor_group else 0

    @property
    def restored_unix_ms(self) -> int:
        """When the cluster was last restored, or 0. A restore sets the floor to its own time in microseconds."""
        return self._epoch_floor // 1000

    def saw(self, revision: common_pb2.Revision | Revision) -> None:
        """Record a revision if it is the highest of its group."""
        group, position = revision.group, revision.position
        if position <= self._positions.get(group, 0):
            return
        self._positions.pop(group, None)  # move to the end: the dictionary is ordered by the last change
        self._positions[group] = position
        if len(self._positions) > MAX_GROUPS:
            del self._positions[next(iter(self._positions))]
        self._options = None

    def is_ahead_of(self, revision: common_pb2.Revision) -> bool:
        """Return whether a newer revision of the same group is known."""
        return revision.position < self._positions.get(revision.group, 0)

    def refused(self, error: TallystickError) -> None:
        """Continue with the newest revision of a cluster that was restored or created again, if the error has one.

        The caller gets this error once; later reads then include what was seen since.
        """
        newest = error.metadata.get("newest", "") if isinstance(error, Compacted) and "seen" in error.metadata else ""
        if newest:
            self._positions.clear()
            self._options = None
            self.saw(Revision.parse(newest))

    def revisions(self) -> tuple[Revision, ...]:
        """Return the highest revision of each group."""
        return tuple(Revision(group, position) for group, position in sorted(self._positions.items()))

    def read_options(self, consistency: Consistency) -> common_pb2.ReadOptions:
        """Return the options for a read of this consistency. They are shared, so the caller must not change them."""
        if consistency is Consistency.LINEARIZABLE:
            return _LINEARIZABLE
        if consistency is Consistency.LOCAL:
            return _LOCAL
        if self._options is None:
            self._options = common_pb2.ReadOptions(
                consistency=common_pb2.CONSISTENCY_SESSION, session=map(revision_message, self.revisions())
            )
        return self._options
