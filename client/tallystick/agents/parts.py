"""The arguments `path`, `paths` and `last` of reads: their message, and the state that they give."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import orjson

from tallystick._model.json import JSON, check_text, decode
from tallystick._rpc.selection import Selection
from tallystick.errors import Invalid, NotFound, Reason
from tallystick.v1 import reads_pb2, state_pb2

_MAX_COUNT: Final = 2**63 - 1


class Parts:
    """One part of a state, or several by their paths.

    Raises:
        Invalid: the arguments are not valid.
    """

    def __init__(self, path: str, paths: Iterable[str] | None, last: int | None) -> None:
        if paths is not None and (path or isinstance(paths, str)):
            raise Invalid("use either path='/a' or paths=['/a', '/b']", metadata={"field": "paths"})
        self._is_single = paths is None
        self._paths = [path] if paths is None else list(dict.fromkeys(paths))
        for each in self._paths:
            if not isinstance(each, str):
                raise Invalid(f"a path is a string such as '/a/0', not {each!r:.50}", metadata={"field": "path"})
            check_text(path=each)
        self.message = reads_pb2.Selection(paths=self._paths, last=None if last is None else count("last", last))
        self._selection = Selection(self.message)

    def state(self, agent: str, selected: reads_pb2.SelectedState) -> JSON:
        """Return the part, or a dict of those that exist by their paths.

        Raises:
            NotFound: `PATH_NOT_FOUND`, the only part does not exist.
        """
        if not self._is_single:
            return {path: decode(part) for path, part in zip(self._paths, selected.parts, strict=True) if part}
        (path,), (part,) = self._paths, selected.parts
        if not part:
            raise NotFound(
                f"the state of agent {agent!r} has nothing at {path[:100]!r} at seq {selected.seq}",
                reason=Reason.PATH_NOT_FOUND,
                metadata={"agent": agent, "path": path, "seq": str(selected.seq)},
            )
        return decode(part)

    def select(self, whole: state_pb2.ReadResponse) -> reads_pb2.SelectedState:
        """Select the parts of a whole state, as a node does."""
        return reads_pb2.SelectedState(
            parts=self._selection.parts_of(orjson.loads(whole.state)),
            seq=whole.seq,
            hash=whole.hash,
            time_unix_ms=whole.time_unix_ms,
            state_version=whole.state_version,
            revision=whole.header.revision,
            checkpoint=whole.checkpoint if whole.HasField("checkpoint") else None,
        )


def count(field: str, value: object) -> int:
    """Return an argument that must be a whole number from 0 on.

    Raises:
        Invalid: it is none.
    """
    if not isinstance(value, int) or isinstance(value, bool) or not 0 <= value <= _MAX_COUNT:
        raise Invalid(f"{field} must be a whole number from 0 on, not {value!r:.50}", metadata={"field": field})
    return value
