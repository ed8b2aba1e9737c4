"""Commits the writes that arrive together, of all methods and clients, as one proposal.

Whatever is unusual is served alone, by the method's ordinary handler: a write that must wait for something first, that
needs a newer version than the cluster has, that doesn't fit into the proposal, or that a new schema has overtaken.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from operator import attrgetter
from typing import Any

from tallystick.errors import TallystickError
from tallystick_node.api import calls
from tallystick_node.api.calls import GroupedCall, Servicer, Together, Write
from tallystick_node.api.headers import Headers, revisions_are_of
from tallystick_node.encoding.commands import first_batch, required_version
from tallystick_node.services.replicated_log import ReplicatedLog, encode_with_key, unwrap_outcome
from tallystick_node.services.schema_checks import is_unchecked
from tallystick_node.versions import NEWEST_VERSION


class GroupedWrites:
    """Serves the methods that servicers list in `writes`."""

    def __init__(self, log: ReplicatedLog, headers: Headers, servicers: Iterable[Servicer]) -> None:
        self._log = log
        self._headers = headers
        self._prepare = {path: prepare for servicer in servicers for path, prepare in servicer.writes().items()}

    def together(self) -> dict[str, Together]:
        """Return the same `Together` for each path, so that their calls share groups."""
        return dict.fromkeys(self._prepare, Together(None, self.commit))

    async def commit(self, requests: Sequence[Any], group: Sequence[GroupedCall]) -> list[Any]:
        """Return a response or an error for each call, or None if it is served alone."""
        revisions_are_of(self._headers.history)
        results: list[Any] = [None] * len(group)
        writes, encoded = self._encode(requests, group, results)
        if not writes:
            return results
        batch, count = first_batch(encoded)
        while len(writes) > count:
            group[writes.popitem()[0]].serve_alone()
        most_urgent: Any = min(group, key=attrgetter("ends_s"))
        try:
            outcomes = await self._log.propose(batch, calls.timeout_s(most_urgent))
        except TallystickError as error:
            return [error if at in writes else result for at, result in enumerate(results)]
        for write in writes.values():
            if write.settled is not None:
                await write.settled.wait()
        header = self._headers.make()
        for (at, write), outcome in zip(writes.items(), outcomes, strict=True):
            try:
                results[at] = write.respond(unwrap_outcome(outcome, write.expected), header)
            except TallystickError as error:
                if is_unchecked(error):
                    group[at].serve_alone()
                else:
                    results[at] = error
            except Exception:  # noqa: BLE001 - a bug concerns only its own call
                results[at] = calls.bug()
        return results

    def _encode(
        self, requests: Sequence[Any], group: Sequence[GroupedCall], results: list[Any]
    ) -> tuple[dict[int, Write], list[bytes]]:
        """Return the writes by their places in the group, and their commands. Refusals are put into `results`."""
        writes: dict[int, Write] = {}
        encoded: list[bytes] = []
        version = self._log.version
        for at, (request, call) in enumerate(zip(requests, group, strict=True)):
            try:
                write = self._prepare[call.path](request, call)
                if write is None or (version < NEWEST_VERSION and version < required_version(write.command)):
                    call.serve_alone()
                else:
                    encoded.append(encode_with_key(write.command, write.key))
                    writes[at] = write
            except TallystickError as error:
                results[at] = error
            except Exception:  # noqa: BLE001 - as above
                results[at] = calls.bug()
        return writes, encoded
