"""An agent that can work offline: `agent.outbox(...)`.

    online    an append is on the local disk before it is sent, and committed before the call returns
    offline   an append is on the local disk before the call returns, and committed after reconnecting

- Each append states where the log must end, so concurrent writes of other clients are always found.
- One append is sent at a time, in order, under `_busy`. Adding an entry does not wait for that, unless it must be
  committed before the call returns. `_adding` is taken first; a reconciliation ends under both locks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from copy import replace
from pathlib import Path
from types import TracebackType
from typing import Final, Self

from tallystick._common.cancellation import run_uncancelled
from tallystick._connection.calls import check_may_write
from tallystick._connection.for_run import record_unchecked
from tallystick._connection.retry import wait_s
from tallystick._connection.undecided_advice import if_undecided
from tallystick._model.json import JSON
from tallystick._model.log import Mutation, Operation, Snapshot
from tallystick.errors import Conflict, Invalid, Reason, Refused, StaleOwner, TallystickError, Unavailable, Undecided
from tallystick.history.merge import MergeResolver
from tallystick.outbox.entries import Entry, ReconcileReport, Written, last_attempt, report_bytes, report_from
from tallystick.outbox.log_client import LogClient
from tallystick.outbox.reconciler import BRANCH, OnInterference, Reconciler
from tallystick.outbox.storage import OutboxStorage
from tallystick.outbox.stored_entries import StoredEntries

DEFAULT_PATIENCE_S: Final = 2.0
"""How long an append waits for a majority before the agent goes offline."""

_REBASE: Final = "rebase"

_QUEUES: Final = "queues appends in an outbox"
_OUT_OF_REACH: Final = (Unavailable, Undecided)


class Outbox:
    """The durable outbox of an agent, and the agent's local state. Created by `Agent.outbox`; use it with `async with`.

    Example:
        async with agent.outbox("migrator.outbox") as box:
            await box.append(ops.set("/next_batch", 3))       # committed, or stored if no majority answers
            print(box.state, box.is_online)
            report = await box.reconcile()                    # sends what was stored
            if report.branch: ...                             # other clients had written meanwhile
    """

    def __init__(
        self,
        log: LogClient,
        path: str | Path,
        *,
        patience_s: float = DEFAULT_PATIENCE_S,
        auto_offline: bool = True,
        write_back: bool = False,
        assume_new: bool = False,
    ) -> None:
        self._log = log
        self._entries = StoredEntries(OutboxStorage(Path(path), log.owner, log.store_keys))
        self._patience_s = patience_s
        self._auto_offline = auto_offline
        self._write_back = write_back
        self._assume_new = assume_new
        self._adding = asyncio.Lock()
        self._busy = asyncio.Lock()
        self._wake = asyncio.Event()
        self._changed = asyncio.Event()
        self._sender: asyncio.Task[None] | None = None
        # Online if none of these holds. They can hold together: an agent that is offline by choice may also learn of
        # other writers and lose the majority. A reconciliation ends all three.
        self._chosen_offline = False
        """`go_offline` was called. Also in the file."""
        self._has_concurrent_writes = False
        """Others wrote to the log, so that entries wait for `reconcile`."""
        self._cut_off = False
        """No majority answered. Ends by itself once the entries are sent."""
        self._last_report: ReconcileReport | None = None

    def __repr__(self) -> str:
        return f"Outbox({self._log.agent.name!r}, is_online={self.is_online})"

    async def __aenter__(self) -> Self:
        """Open the file, and read the log if a node answers.

        Raises:
            Conflict: another process has the file open.
            Invalid: the file belongs to another agent.
            Unavailable: no node answers, and the file has no state yet (without `assume_new`).
        """
        opened = False
        try:
            await self._open()
            opened = True
        finally:
            if not opened:
                await run_uncancelled(self._close())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await run_uncancelled(self._close())

    @property
    def state(self) -> JSON:
        """The agent's state with all local appends, committed or not. Do not modify it."""
        return self._entries.state

    @property
    def seq(self) -> int:
        """The seq of the last committed mutation in `state`."""
        return self._entries.round.seq

    @property
    def is_online(self) -> bool:
        """Whether appends are committed before they return."""
        return not (self._chosen_offline or self._cut_off or self._has_concurrent_writes)

    async def wait_online(self) -> None:
        """Wait until all stored entries are committed and the agent is online. Use a timeout to limit it."""
        while not self.is_online:
            self._changed.clear()
            await self._changed.wait()

    @property
    def has_interference(self) -> bool:
        """Whether other clients wrote to the log while entries were stored here. `reconcile` resolves that."""
        return self._has_concurrent_writes

    @property
    def last_report(self) -> ReconcileReport | None:
        """The report of the last completed reconciliation, also if it ran in an earlier process."""
        return self._last_report

    @property
    def queued(self) -> tuple[Entry, ...]:
        """The entries that are not committed yet."""
        return tuple(self._entries.round.queued)

    @property
    def refused(self) -> tuple[Entry, ...]:
        """The refused entries, until `discard` removes them."""
        return self._entries.refused

    async def append(
        self, *operations: Operation, cause: str = "", trace_id: str = "", schema_version: int = 0
    ) -> Written:
        """Append one mutation with these operations.

        Raises:
            Invalid: an operation does not fit the state.
            Conflict: online, and another client wrote to the log. Nothing was appended, and `state` has the other
                changes.
            QuotaExceeded: the outbox is full.
            Unavailable, Undecided: no majority answers, and the agent may not go offline. After `Undecided` the entry
                is stored and sent first later, as is an entry whose caller was cancelled.
        """
        mutation = Mutation.of(*operations, cause=cause, trace_id=trace_id, schema_version=schema_version)
        return await self.append_many((mutation,))

    async def record(self, kind: str, payload: object = None, *, cause: str = "", trace_id: str = "") -> Written:
        """Append a custom event. Raises as `append`."""
        return await self.append_many((Mutation.event(kind, payload, cause=cause, trace_id=trace_id),))

    async def append_many(self, mutations: Sequence[Mutation]) -> Written:
        """Append several mutations, all or none. Raises as `append`."""
        if not mutations:
            raise Invalid("an append needs at least one mutation")
        check_may_write()  # Another task may send it.
        async with self._adding:
            if self._entries.is_closed:
                raise Unavailable("the outbox is closed", reason=Reason.STOPPING)
            observed = mutations[0].observed or self._log.observed()
            first = replace(mutations[0], id=self._new_id(), observed=observed)
            made = tuple(self._log.stamped((first, *mutations[1:])))
            try:
                number = await run_uncancelled(self._add(made))
                if self._write_back or not self.is_online:
                    record_unchecked(_QUEUES)
                    self._wake.set()
                    return Written(number, None)
                async with self._busy:
                    with if_undecided(
                        "Do not append the entry again: the outbox has it, and sends it first. `flush` waits for that."
                    ):
                        return await self._send_added(number)
            except asyncio.CancelledError:
                record_unchecked(_QUEUES)
                self._wake.set()  # the entry is stored, and the background task sends it
                raise

    async def go_offline(self) -> None:
        """Stop sending until `reconcile` is called, also after a restart. Waits for a running request."""
        async with self._adding:
            await run_uncancelled(self._choose_offline())
        async with self._busy:
            return

    async def flush(self, *, timeout_s: float | None = None) -> None:
        """Send all stored entries without changing them. An agent that is offline by choice stays offline.

        Raises:
            Conflict, StaleOwner: other clients wrote to the log: call `reconcile`.
            Unavailable, Undecided: no majority answers.
        """
        async with self._busy:
            with if_undecided():
                interference = await self._send(timeout_s)
            if interference is not None:
                raise interference
            await self._shorten()

    async def reconcile(
        self, *, on_interference: OnInterference = "branch", timeout_s: float | None = None
    ) -> ReconcileReport:
        """Send all stored entries and go online. If it was interrupted, call it again: no entry is applied twice.

        Args:
            on_interference: what to do with entries that no longer fit, since other clients wrote to the log.
                `"branch"` appends them to a new branch, forked where they were made. `"rebase"` applies their changes
                to the current state, and refuses conflicting ones; `"ours"`, `"theirs"` or a function resolve the
                conflicts. `"refuse"` keeps them here as refused. An interrupted reconciliation continues with the
                choice it was started with.
            timeout_s: time limit of each call to a node.

        Raises:
            Unavailable, Undecided: no majority answers; entries that are not committed stay in the outbox.
        """
        async with self._adding, self._busy:
            with if_undecided():
                interference = await self._send(timeout_s, has_report=True)
                reconciler = self._reconciler(timeout_s)
                if interference is not None:
                    await self._reconcile_entries(reconciler, interference, on_interference)
                return await self._end_round(reconciler, timeout_s)

    async def discard(self, *numbers: int) -> None:
        """Remove refused entries: those with these numbers, or all."""
        async with self._adding, self._busy:
            gone = [entry.number for entry in self.refused if not numbers or entry.number in numbers]
            await run_uncancelled(self._entries.remove(gone))

    def _new_id(self) -> bytes:
        """Return 16 random bytes. They come from the environment, so that a simulation derives them from its seed."""
        return bytes.fromhex(self._log.runtime.new_key())

    async def _open(self) -> None:
        has_base, self._chosen_offline, report = await self._entries.open(self._new_id())
        self._last_report = report_from(report)
        if not has_base or not (self._entries.round.queued or self._chosen_offline):
            is_loaded = await self._load_committed_state(must=not (has_base or self._assume_new))
            if not (has_base or is_loaded):
                await run_uncancelled(self._entries.start_empty())
        with suppress(*_OUT_OF_REACH):
            await self._entries.migrate(self._log, self._patience_s)
        self._sender = asyncio.create_task(self._keep_sending(), name="tallystick outbox")
        if self._entries.round.queued:
            self._majority_lost()

    def _add(self, made: tuple[Mutation, ...]) -> Coroutine[object, object, int]:
        return self._entries.add(made, self._log.runtime.new_key(), made_offline=not self.is_online)

    async def _choose_offline(self) -> None:
        await self._entries.run(lambda: self._entries.file.set_offline(offline=True))
        self._chosen_offline = True

    async def _load_committed_state(self, *, must: bool) -> bool:
        """Start with the committed state. Return False if no node answers."""
        try:
            head = await self._log.head(None if must else self._patience_s)
        except _OUT_OF_REACH as error:
            if must:
                error.add_note("A new outbox needs the agent's state. With `assume_new=True` it starts empty instead.")
                raise
            self._majority_lost()
            return False
        await run_uncancelled(self._entries.restart(head))
        return True

    def _majority_lost(self) -> None:
        """Go offline after losing the majority, if the agent may do so."""
        self._cut_off = self._auto_offline and not self._write_back
        self._wake.set()

    async def _close(self) -> None:
        if self._sender is not None:
            self._sender.cancel()
            await asyncio.wait((self._sender,))
        await self._entries.close()

    async def _send_added(self, number: int) -> Written:
        """Send the entry that was just added, while online."""
        try:
            interference = await self._send(self._patience_s, tentative=0 if self._auto_offline else number)
        except _OUT_OF_REACH as error:
            if self._auto_offline:
                self._cut_off = True
                self._wake.set()
                record_unchecked(_QUEUES)
                await run_uncancelled(self._entries.mark_offline(number))
                return Written(number, None)
            if isinstance(error, Undecided):
                raise
            self._check_not_attempted(number, error)
            await self._entries.withdraw(number)
            raise
        except Refused as error:  # access is denied, or the stored state cannot be migrated to this program's version
            self._check_not_attempted(number, error)
            await self._entries.withdraw(number)
            raise
        if interference is None:
            refused = self._entries.refusals.pop(number, None)
            if refused is not None:
                await self._entries.withdraw(number)
                raise refused
            seq = self._entries.round.seq  # no entry is newer; the background task may have sent it already
            await self._entries.shorten()
            return Written(number, seq)
        await self._entries.withdraw(number)
        if not self._entries.round.queued:
            self._has_concurrent_writes = False
            await self._load_committed_state(must=False)
        raise interference

    def _check_not_attempted(self, number: int, error: TallystickError) -> None:
        if any(entry.number == number for entry in last_attempt(self._entries.round.queued)):
            message = f"the entry is kept, since an earlier attempt may have been applied: {error.message}"
            raise Undecided(message) from error

    async def _send(
        self,
        timeout_s: float | None,
        is_over: Callable[[], bool] = lambda: False,
        *,
        tentative: int = 0,
        has_report: bool = False,
    ) -> Refused | None:
        """Send the queued entries until `is_over` returns True. Return the refusal if others wrote to the log.

        Args:
            has_report: a report of the entries follows, and then the state is loaded.
        """
        await self._entries.migrate(self._log, timeout_s)
        interference: Refused | None
        if await self._entries.run(self._entries.file.settling):
            interference = Conflict(
                "other clients wrote to the log, and a reconciliation was interrupted: call it again"
            )
        else:
            reconciler = self._reconciler(timeout_s)
            try:
                if self._entries.may_be_restored:
                    await reconciler.record_branched(self._entries.branch_prefix)
                    self._entries.may_be_restored = False
                interference = await reconciler.append(is_over, tentative=tentative)
            finally:
                self._entries.add_refusals(reconciler.refusals)
                if reconciler.has_new_base:
                    self._entries.update_state()
        held = self._entries.round
        if interference is None and (held.has_rebased or held.branch) and not (has_report or held.queued):
            await self._load_committed_state(must=False)  # the file was restored: the log has another state than these
        self._has_concurrent_writes = interference is not None and not isinstance(interference, StaleOwner)
        self._cut_off = self._cut_off and bool(self._entries.round.queued)  # entries added meanwhile are sent first
        self._changed.set()
        return interference

    async def _shorten(self) -> None:
        """Call it under `_busy`."""
        if not self._has_concurrent_writes:
            await self._entries.shorten()

    async def _reconcile_entries(self, reconciler: Reconciler, why: Refused, how: OnInterference) -> None:
        await reconciler.write_outcomes()
        settling = await self._entries.run(self._entries.file.settling)
        # The file may be from a copy. An append that was refused for its lease says nothing about what the log has.
        if self._entries.may_be_restored:
            await reconciler.record_branched(self._entries.branch_prefix)
        await reconciler.record_committed()
        if not self._entries.round.queued:
            return
        if not settling and how != "refuse":
            name = self._entries.round.branch or f"{self._entries.branch_prefix}{self._entries.round.seq}"
            settling = BRANCH + name if how == "branch" else _REBASE
            await self._entries.run(lambda: self._entries.file.store_reconciliation(settling))
        try:
            if settling.startswith(BRANCH):
                await reconciler.branch(settling.removeprefix(BRANCH), self._entries.branch_prefix)
            elif settling == _REBASE:
                await reconciler.rebase(_resolver(how))
            else:
                await reconciler.refuse(why)
        finally:
            self._entries.add_refusals(reconciler.refusals)

    async def _end_round(self, reconciler: Reconciler, timeout_s: float | None) -> ReconcileReport:
        head = await self._log.head(timeout_s)
        branch = next((each.branch for each in reversed(reconciler.settled) if each.branch), "")
        report = ReconcileReport(reconciler.settled, branch, reconciler.left_seq, head.seq)
        await run_uncancelled(self._finish_reconciliation(head, report))
        return report

    async def _finish_reconciliation(self, head: Snapshot, report: ReconcileReport) -> None:
        await self._entries.restart(head, report_bytes(report))
        self._chosen_offline = self._has_concurrent_writes = self._cut_off = False
        self._entries.refusals.clear()
        self._changed.set()
        self._last_report = report

    def _reconciler(self, timeout_s: float | None) -> Reconciler:
        return Reconciler(self._log, self._entries.file, self._entries.run, self._entries.round, timeout_s)

    async def _keep_sending(self) -> None:
        """Send stored entries when a majority is back, unless a choice or a concurrent write requires `reconcile`."""
        attempt = 0
        while True:
            await self._wake.wait()
            self._wake.clear()
            while (self._entries.round.queued or self._cut_off) and not (
                self._chosen_offline or self._has_concurrent_writes
            ):
                try:
                    await self._reconcile_when_online()
                    attempt = 0
                except _OUT_OF_REACH:
                    self._majority_lost()
                    attempt += 1
                    await asyncio.sleep(wait_s(attempt, self._log.runtime.rng))
                except TallystickError:
                    break  # damaged file or log, or no access: the next append or reconciliation raises it

    async def _reconcile_when_online(self) -> None:
        """Send the stored entries. Without any, only check whether a majority answers."""
        if self._entries.round.queued:
            async with self._busy:
                interference = await self._send(self._patience_s, lambda: self._chosen_offline)
                if isinstance(interference, StaleOwner):  # possible again under the next lease, or when theirs ends
                    raise Unavailable("another client holds the lease of the agent")
                await self._shorten()
            return
        head = await self._log.head(self._patience_s)
        async with self._adding, self._busy:
            if self._cut_off and not self._entries.round.queued and head.seq >= self.seq:
                await run_uncancelled(self._entries.restart(head))
            self._cut_off = self._cut_off and bool(self._entries.round.queued)
            self._changed.set()


def _resolver(how: OnInterference) -> MergeResolver | None:
    return None if how == "branch" or how == "refuse" or how == "rebase" else how
