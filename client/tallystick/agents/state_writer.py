"""An agent's state as one value: read, saved, and edited by a person."""

from __future__ import annotations

from contextlib import suppress
from functools import cached_property, partial

from tallystick import ops
from tallystick._model.json import JSON, JSONLike, ObjectLike, decode, encode, pointer
from tallystick._model.listings import LeaseInfo
from tallystick._model.log import Appended, Consistency
from tallystick.agents.log_writer import LogWriter
from tallystick.errors import Conflict, StaleOwner
from tallystick.history.apply_merge import ATTEMPTS
from tallystick.history.diff_operations import mutations
from tallystick.history.save_state import StateSaver
from tallystick.leases.borrowed_epoch import BorrowedEpoch
from tallystick.leases.lease import DEFAULT_WAIT_S
from tallystick.leases.write_epoch import NO_LEASE
from tallystick.runs.pause import Pause, PauseLeases
from tallystick.runs.scope import CURRENT
from tallystick.schemas.pydantic_models import ModelInstance, as_state


class StateWriter(LogWriter):
    """The methods of `Agent` for its whole state."""

    @cached_property
    def _saver(self) -> StateSaver:
        keep = partial(self._calls.versions.keep_unknown_fields, (self.name, self.branch))
        return StateSaver(self, keep, None if self._calls.guard is None else partial(self._calls.redacted, self.name))

    async def get_state(self, *, consistency: Consistency | None = None, timeout_s: float | None = None) -> JSON:
        """Return the agent's state; `{}` if the agent does not exist. `rehydrate` also returns what came with it."""
        return (await self.rehydrate(tail=0, consistency=consistency, timeout_s=timeout_s)).state

    async def update(
        self,
        members: ObjectLike,
        *,
        cause: str = "",
        expected_seq: int | None = None,
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> Appended:
        """Set members of the state, as `dict.update` does.

        Example:
            await agent.update({"status": "done", "answer": 42})

        Raises:
            Conflict: the log does not end at `expected_seq`.
            Invalid: the state is not an object, or `members` is empty or too large.
        """
        made = [ops.set(pointer(key), value) for key, value in members.items()]
        return await self.append_many(
            mutations(made, cause=cause),
            expected_seq=expected_seq,
            idempotency_key=idempotency_key,
            timeout_s=timeout_s,
        )

    async def save(
        self,
        state: JSONLike | ModelInstance,
        *,
        merge: bool = False,
        cause: str = "",
        expected_seq: int | None = None,
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> Appended | None:
        """Set the agent's state to this value or Pydantic model by appending its differences from the stored state.

        Only the differences are sent and stored. The state saved last is kept in memory, so only the first call reads
        it from the cluster. Saving an unchanged state appends nothing. If the program read the state with
        `rehydrate_as`, fields that its model does not know stay; `ops.delete` removes them.

        Example:
            state["messages"].append({"role": "user", "content": text})
            await agent.save(state)

        Args:
            merge: save only what changed since this object last read or saved the state. Changes of other writers stay,
                but for those of the same values.
            cause: why the state changed, for the record.
            expected_seq: refuse unless the log ends here (0: unless it is empty). Without it and without `merge`,
                changes of other writers are overwritten.
            idempotency_key: if a save of this state with this key was applied, return its result and change nothing,
                so that a repetition after `Undecided` does not overwrite what others have written since.

        Returns:
            The result of the append; None if the state was unchanged.

        Raises:
            Conflict: the log ends elsewhere, or other writers kept appending meanwhile.
            Invalid: the state is not JSON, or too large; or the difference is larger than an append may be (2 MB): use
                `ops` or payloads for more.
        """
        plain = as_state(state)
        seen, saved = self._seen_state, self._calls.redacted(self.name, encode(plain), is_model=plain is not state)
        try:
            done = await self._saver.save(
                saved,
                merge_base=decode(seen) if merge else None,
                cause=cause,
                expected_seq=expected_seq,
                key=idempotency_key,
                timeout_s=timeout_s,
            )
        except BaseException:
            self._seen_state = seen  # the saver has read the state, and the caller has not
            raise
        self._seen_state = saved
        return done

    def pause(self, *, wait_s: float = DEFAULT_WAIT_S) -> Pause:
        """Ask for the agent's lease: its run hands it over between two steps, and continues after the block.

        Within the block, this object can write, and no run of the agent begins a step. If this program dies, the run
        continues after 10 s.

        Example:
            async with agent.pause():
                await agent.update({"limit": 100})

        Args:
            wait_s: how long to wait for running steps, and for the pause of another client.

        Raises, when the block is entered:
            Conflict: `LEASE_HELD`, they took longer, or a program holds the lease outside a run.
            Invalid: this object runs the agent, or holds its lease.
        """
        return Pause(PauseLeases(self._calls, self._ref, self._actor), self._fence, wait_s)

    async def edit(
        self,
        state: JSONLike,
        *,
        cause: str = "",
        wait_s: float = DEFAULT_WAIT_S,
        force: bool = False,
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> Appended | None:
        """Save a person's changes of the state in a `pause`, or under the lease that this object has.

        Only what changed since this object last read the state is saved. A run sees it at its next step.

        Example:
            state = await agent.get_state()
            state["limit"] = 100
            await agent.edit(state, cause="by ann")

        Args:
            wait_s: how long to wait for the pause.
            force: write at once, whichever client holds the lease. That client may overwrite the changes.
            idempotency_key: as for `save`.

        Returns:
            The result of the append; None if the state was unchanged.

        Raises:
            Conflict: the agent has not paused in time, or other clients kept writing.
            Invalid: the state is not JSON, the difference is too large, or this object runs the agent in another task.
        """
        if self._fence.gate is not None and CURRENT.get() is None:
            self._fence.check_free()  # the run reads with this object too, so the person's changes cannot be told

        async def save(editor: StateWriter) -> Appended | None:
            editor._seen_state = self._seen_state
            done = await editor.save(
                state, merge=True, cause=cause, idempotency_key=idempotency_key, timeout_s=timeout_s
            )
            self._seen_state = editor._seen_state
            return done

        if self.epoch != NO_LEASE:
            return await save(self)
        if not force:
            editor = self._editor()
            async with editor.pause(wait_s=wait_s):
                return await save(editor)
        for _ in range(ATTEMPTS):
            lease = await self.describe_lease(consistency=Consistency.LINEARIZABLE, timeout_s=timeout_s)
            with suppress(StaleOwner):  # the lease has just changed hands
                return await save(self._editor(lease))
        raise Conflict(f"the lease of agent {self.name!r} changed during each of {ATTEMPTS} attempts")

    def _editor(self, under: LeaseInfo | None = None) -> StateWriter:
        """Return another object for this log, so that other writes of this one do not get the edit's lease."""
        editor = StateWriter(
            self._calls,
            namespace=self.namespace,
            name=self.name,
            actor=self._actor,
            consistency=self._consistency,
            branch=self.branch,
        )
        if under is not None and under.is_held:
            editor._fence.take(BorrowedEpoch(under.epoch))
        return editor
