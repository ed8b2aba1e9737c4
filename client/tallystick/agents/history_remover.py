"""Removal of parts of an agent's history: checkpoints and old mutations."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from tallystick._model import convert
from tallystick._model.json import check_text
from tallystick._model.log import Revision
from tallystick._rpc.older_nodes import needs_upgraded_nodes
from tallystick._rpc.repeating import if_undecided
from tallystick.agents.state_writer import StateWriter
from tallystick.errors import Invalid
from tallystick.retention import CompactedLog, compacted_of
from tallystick.v1 import retention_pb2


class HistoryRemover(StateWriter):
    """The methods of `Agent` that remove parts of its history."""

    async def delete_checkpoint(
        self,
        name: str,
        *,
        missing_ok: bool = False,
        expected_seq: int | None = None,
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> Revision:
        """Delete a checkpoint with its metadata, also if it is pinned. The name can be used again.

        Branches that share the checkpoint lose it too. The state there can still be read by its seq, until `compact`
        or retention removes it.

        Example:
            await agent.delete_checkpoint("draft-1")

        Raises:
            NotFound: the agent does not exist; or the checkpoint does not, and `missing_ok` is False.
            Invalid: this branch only shares the checkpoint; delete it on the branch that the error names.
            Conflict: the log does not end at `expected_seq`.
            StaleOwner: another client holds the lease.
        """
        answer = await self._delete_checkpoints([name], missing_ok, expected_seq, idempotency_key, timeout_s)
        return convert.revision(answer.revision)

    async def delete_checkpoints(
        self,
        names: Iterable[str],
        *,
        missing_ok: bool = False,
        expected_seq: int | None = None,
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> int:
        """Delete up to 10,000 checkpoints, all or none, and return their number. Otherwise as `delete_checkpoint`.

        Example:
            await agent.delete_checkpoints(["draft-1", "draft-2"], missing_ok=True)
        """
        if isinstance(names, str):
            raise Invalid("names is one text: pass a list, or call delete_checkpoint", metadata={"field": "names"})
        answer = await self._delete_checkpoints(list(names), missing_ok, expected_seq, idempotency_key, timeout_s)
        return answer.deleted

    async def compact(self, *, before: int | None = None, timeout_s: float | None = None) -> CompactedLog:
        """Remove the history before a seq now, so that the state at that seq is the oldest that can be read.

        Removed are the mutations up to and including `before`, and the checkpoints before it that are not pinned. The
        state and the seq at the end of the log do not change. If the retention policy of the namespace names an
        archive, the history is written there first. A long history is removed in several commands.

        Example:
            kept = await agent.get_checkpoint("turn-40")
            done = await agent.compact(before=kept.seq)
            assert not done.held, "a branch, a turn or a lease needs older history"

        Args:
            before: a seq; None: the end of the log.
            timeout_s: limits the removal of each 2,000 mutations.

        Raises:
            NotFound: the agent does not exist, or its log ends before that seq.
            Unavailable: `ARCHIVE_FAILED`, the archive cannot be written; history that is not there stays.
            Conflict: the agent was deleted and created again meanwhile.
        """
        if before is not None and (isinstance(before, bool) or not isinstance(before, int) or not 0 <= before < 2**63):
            raise Invalid("before must be a seq: a whole number, at least 0", metadata={"field": "before"})
        request = retention_pb2.CompactLogRequest(agent=self._ref, before=before, actor=self._actor)
        total: CompactedLog | None = None
        while True:
            with (
                needs_upgraded_nodes("compacting a log"),
                if_undecided(
                    "Repeat the call with `before`. Without it, the call also removes the history that was written "
                    "since."
                ),
            ):
                answer = await self._calls.write(
                    lambda node: node.retention.CompactLog, request, key="", timeout_s=timeout_s
                )
            self._calls.session.saw(answer.revision)
            total = compacted_of(answer) if total is None else _added(total, compacted_of(answer))
            if not answer.more:
                return total
            request.before, request.hash = answer.before, answer.hash

    async def _delete_checkpoints(
        self, names: list[str], missing_ok: bool, expected_seq: int | None, key: str | None, timeout_s: float | None
    ) -> retention_pb2.DeleteCheckpointsResponse:
        for name in names:
            check_text(checkpoint=name)
        request = retention_pb2.DeleteCheckpointsRequest(
            agent=self._ref,
            names=names,
            missing_ok=missing_ok,
            idempotency_key=self._calls.key(key),
            expected_seq=expected_seq,
            epoch=self._fence.epoch,
            actor=self._actor,
        )
        with needs_upgraded_nodes("deleting checkpoints"):
            answer = await self._write(lambda node: node.retention.DeleteCheckpoints, request, timeout_s)
        self._calls.session.saw(answer.revision)
        return answer


def _added(earlier: CompactedLog, part: CompactedLog) -> CompactedLog:
    return replace(
        part,
        mutations=earlier.mutations + part.mutations,
        size_bytes=earlier.size_bytes + part.size_bytes,
        checkpoints=earlier.checkpoints + part.checkpoints,
        archived_to=part.archived_to or earlier.archived_to,
    )
