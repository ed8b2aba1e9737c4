"""The stored claims of a board, which `BoardView.claim` and `Agent.claim` share.

They are the state of an agent named `claims/<guid>/<root>`, with the fields of a `ClaimInfo` for each task. Each change
does a linearizable read, then appends with the `seq` that it read. Of two concurrent claims one is refused, and reads
again. Without a majority, tasks can't be claimed, renewed or released.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import replace
from dataclasses import dataclass
from typing import Final, NamedTuple, NoReturn, Protocol

from tallystick import ops
from tallystick._common.call_limits import RUNS_READ
from tallystick._model.json import JSON, JSONLike, pointer
from tallystick._model.log import Appended, Consistency, Operation, Snapshot
from tallystick.errors import Conflict, Invalid, Overloaded, Reason
from tallystick.v1 import workflow_pb2
from tallystick.workflows.store import WorkflowStore

MARGIN_S: Final = 5.0
"""Clock difference between two machines up to which they never hold a claim at once, in seconds."""

NEVER: Final = 2**53 - 1
"""`until_unix_ms` of a finished task."""

ATTEMPTS: Final = 64
"""Number of attempts of an operation when other clients change the claims at the same time."""

TASK_CHARS: Final = 256
"""Maximum length of a task name, in characters."""

_FITTING: Final = re.compile(r"[A-Za-z0-9._:@-]{1,64}")


class ClaimsLog(Protocol):
    """The agent whose state contains the claims."""

    async def rehydrate(
        self, *, tail: int, consistency: Consistency | None = None, timeout_s: float | None = None
    ) -> Snapshot:
        """See `Agent.rehydrate`."""

    async def append(
        self,
        *operations: Operation,
        cause: str = "",
        expected_seq: int | None = None,
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> Appended:
        """See `Agent.append`."""


class ClaimingRun(NamedTuple):
    """The run that holds a claim. The claim ends when the run does, and a retry doesn't revive it."""

    agent: str
    id: str
    number: int
    retries: int


@dataclass(frozen=True, slots=True)
class ClaimInfo:
    """A claim as stored in the log.

    Attributes:
        actor: actor that claimed the task.
        holder: id of the board that claimed it; a client has one for each board.
        epoch: fencing token, which is the `seq` at which the task was claimed, plus the floor of a restored cluster.
        until_unix_ms: end of the claim, by its holder's clock.
        run: the run that has claimed it with `Agent.claim`, with its `agent` and its `id`; otherwise None.
        attempt: identifies the attempt at a step that has claimed it; empty outside steps.
    """

    task: str
    actor: str
    holder: str
    epoch: int
    until_unix_ms: int
    run: ClaimingRun | None = None
    attempt: tuple[int, ...] = ()

    @property
    def who(self) -> str:
        """The run or the actor that has claimed the task, for messages."""
        actor = repr(self.actor) if self.actor else "a client without an actor"
        return f"run {self.run.id!r} of agent {self.run.agent!r}" if self.run else actor

    @property
    def is_finished(self) -> bool:
        """Whether the task is finished, so that it can't be claimed again."""
        return self.until_unix_ms == NEVER

    def has_ended(self, now_unix_ms: int) -> bool:
        """Return whether others may claim the task at this time, which is so from 5 s after the end of the claim."""
        return now_unix_ms > self.until_unix_ms + MARGIN_S * 1000


type ClaimChange = Callable[[int, ClaimInfo | None], Operation | None]


class ClaimTable:
    """Reads and changes the claims of one board. The claim of a run that has ended counts as expired.

    Args:
        epoch_floor: returns the number above which new epochs must be, given the group of a revision.
    """

    def __init__(self, log: ClaimsLog, epoch_floor: Callable[[int], int], runs: WorkflowStore | None) -> None:
        self._log, self._epoch_floor, self._runs = log, epoch_floor, runs

    async def all(self, timeout_s: float | None) -> dict[str, ClaimInfo]:
        """Return the claims by task, without those that have ended with their runs."""
        snapshot = await self._log.rehydrate(tail=0, consistency=Consistency.LINEARIZABLE, timeout_s=timeout_s)
        return await current_claims(snapshot.state, self._runs)

    async def change(
        self, task: str, word: str, step: ClaimChange, timeout_s: float | None, key: str | None = None
    ) -> int | None:
        """Append what `step` returns for the next epoch and the current claim. Return that epoch, or None for None."""
        for _ in range(ATTEMPTS):
            snapshot = await self._log.rehydrate(tail=0, consistency=Consistency.LINEARIZABLE, timeout_s=timeout_s)
            epoch = self._epoch_floor(snapshot.revision.group) + snapshot.seq + 1
            held = _info(snapshot.state, task)
            if held is not None and await _of_ended_runs([held], self._runs):
                held = replace(held, until_unix_ms=0)
            operation = step(epoch, held)
            if operation is None:
                return None
            try:
                await self._log.append(
                    operation,
                    cause=f"{word}:{task}"[:TASK_CHARS],
                    expected_seq=snapshot.seq,
                    idempotency_key=key,
                    timeout_s=timeout_s,
                )
            except Conflict:
                continue  # another client changed the claims: read them again
            return epoch
        raise Overloaded(
            f"other clients changed the claims {ATTEMPTS} times during this call; retry", metadata={"task": task}
        )


async def current_claims(state: JSON, store: WorkflowStore | None) -> dict[str, ClaimInfo]:
    """Return the claims in the state of the agent that `claims_agent` names, as `ClaimTable.all` does."""
    found = [info for task in (state if isinstance(state, Mapping) else ()) if (info := _info(state, task))]
    ended = await _of_ended_runs(found, store)
    return {info.task: info for info in found if info.until_unix_ms and info.task not in ended}


async def _of_ended_runs(claims: Iterable[ClaimInfo], store: WorkflowStore | None) -> set[str]:
    """Return the tasks whose claims have ended with their runs."""
    runs = {each.task: each.run for each in claims if each.run and 0 < each.until_unix_ms < NEVER}
    if store is None:
        return set()
    asked, retries = list(runs.values()), dict[int, int]()
    for at in range(0, len(asked), RUNS_READ):
        retries |= await _retries_if_open(asked[at : at + RUNS_READ], store)
    return {task for task, run in runs.items() if retries.get(run.number) != run.retries}


async def _retries_if_open(runs: Sequence[ClaimingRun], store: WorkflowStore) -> dict[int, int]:
    request = workflow_pb2.FindOpenRunsRequest(namespace=store.namespace, numbers=[run.number for run in runs])
    return dict((await store.read(lambda stub: stub.FindOpenRuns, request)).retries)


def entry(info: ClaimInfo) -> Operation:
    """Return the operation that stores a claim."""
    fields: dict[str, JSONLike] = {name: getattr(info, name) for name in ("holder", "actor", "epoch", "until_unix_ms")}
    if info.run:
        fields["run"] = info.run._asdict()
    if info.attempt:
        fields["attempt"] = list(info.attempt)
    return ops.set(pointer(info.task), fields)


def claims_agent(guid: bytes, root: str) -> str:
    """Return the name of the agent that stores the claims of a board."""
    fits = _FITTING.fullmatch(root) is not None
    return f"claims/{guid.hex()}/{root if fits else 'sha256:' + hashlib.sha256(root.encode()).hexdigest()[:32]}"


def check_task_name(task: str) -> str:
    """Return the name of a task, or raise `Invalid`."""
    if not task or len(task) > TASK_CHARS or "/" in task:
        raise Invalid(
            f"not a valid task name: {task!r:.80}; use 1 to {TASK_CHARS} characters without '/'",
            reason=Reason.INVALID_NAME,
        )
    return task


def raise_claimed(held: ClaimInfo, who: str) -> NoReturn:
    """Refuse a claim because of another one."""
    raise Conflict(
        f"the task {held.task!r} is {'finished' if held.is_finished else 'claimed'} by {who}; "
        + ("call board.reopen to let it be claimed again" if held.is_finished else "board.release ends a claim"),
        reason=Reason.TASK_CLAIMED,
        metadata={
            "task": held.task,
            "actor": held.actor,
            "epoch": str(held.epoch),
            "until_unix_ms": str(held.until_unix_ms),
            **({"agent": held.run.agent, "run": held.run.id} if held.run else {}),
        },
    )


def _info(state: JSON, task: str) -> ClaimInfo | None:
    """Return the claim of a task, or None if there is none or it is malformed."""
    match stored := state.get(task) if isinstance(state, dict) else None:
        case {"holder": str(holder), "actor": str(actor), "epoch": int(epoch), "until_unix_ms": int(until_unix_ms)}:
            info = ClaimInfo(task, actor, holder, epoch, until_unix_ms)
        case _:
            return None
    match stored:
        case {"run": {"agent": str(agent), "id": str(run_id), "number": int(number), "retries": int(retries)}}:
            return replace(info, run=ClaimingRun(agent, run_id, number, retries))
        case {"attempt": list(numbers)}:
            return replace(info, attempt=tuple(each for each in numbers if isinstance(each, int)))
        case _:
            return info
