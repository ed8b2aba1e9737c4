"""The replicated log as servicers and tasks use it: submit commands, and wait until this node may serve a read.

If stored state is damaged or cannot be read, the node stops instead of answering.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
from collections import Counter
from collections.abc import Awaitable, Callable, Generator, Iterable, Iterator, Sequence, Sized
from typing import Final, cast

from msgspec import Struct

from tallystick.errors import (
    Compacted,
    Corrupt,
    Denied,
    Invalid,
    NoLeader,
    Overloaded,
    Reason,
    Refused,
    TallystickError,
    Unavailable,
    Undecided,
    error_for,
)
from tallystick_node.access.active_rules import RECHECK
from tallystick_node.access.limits import RECHECKS
from tallystick_node.consensus.cluster_time import ClusterClock
from tallystick_node.consensus.linearizable_reads import ReadBarrier
from tallystick_node.consensus.replica import Replica
from tallystick_node.consensus.runner import Runner
from tallystick_node.core import limits
from tallystick_node.core.access import OlderRules
from tallystick_node.core.logs import AgentCommand
from tallystick_node.core.state_machine import Command, Outcome
from tallystick_node.core.steps import StepCommand
from tallystick_node.core.types import Refusal
from tallystick_node.encoding.commands import (
    access_field,
    batch_commands,
    encode_command,
    encode_request,
    required_version,
)
from tallystick_node.services.applier import EntryApplier, Outcomes
from tallystick_node.storage.errors import DatabaseDamagedError, DiskFailedError, StorageError
from tallystick_node.versions import NEWEST_VERSION, OLDEST_VERSION, Since

DEFAULT_PAGE_ITEMS: Final = 100
"""Page size when the caller gives no limit."""

BARRIER_TIMEOUT_S: Final = 3.0
"""Maximum time that a linearizable read waits for a majority."""

_RETRY_S: Final = 0.2
_RAISE_S: Final = 0.02
_LAG_S: Final = 0.5
"""After this time without reaching a position, a node asks the leader whether it exists at all."""


class Consistency(enum.Enum):
    """Consistency of a read.

    `LINEARIZABLE` includes every write acknowledged before the read, `SESSION` everything up to a given position, and
    `LOCAL` what this node has applied.
    """

    LINEARIZABLE = enum.auto()
    SESSION = enum.auto()
    LOCAL = enum.auto()


class ReadOptions(Struct, frozen=True):
    """Consistency and time limit of a read.

    Attributes:
        position: global position that this node must have applied, for session reads.
        timeout_s: maximum time to wait for the requested consistency.
    """

    consistency: Consistency
    position: int
    timeout_s: float


class ReplicatedLog:
    """Submits commands and waits for reads.

    Args:
        on_damage: called when stored state is damaged or unreadable; it must stop the node.

    Attributes:
        failures: numbers of proposals that ended without an outcome.
        has_caught_up: a linearizable read was possible since the start, so the node had all acknowledged writes.
    """

    def __init__(
        self,
        runner: Runner[Outcomes],
        replica: Replica[Outcomes],
        applier: EntryApplier,
        time: ClusterClock,
        on_damage: Callable[[StorageError], None],
    ) -> None:
        self._runner = runner
        self._replica = replica
        self._applier = applier
        self._time = time
        self._on_damage = on_damage
        self._barrier = ReadBarrier(lambda: runner.confirm_read(BARRIER_TIMEOUT_S))
        self.failures = Counter[Reason]()
        self.has_caught_up = False

    @property
    def position(self) -> int:
        """Global position that this node has applied."""
        return self._applier.position

    @property
    def group(self) -> int:
        """Number of this cluster's history, part of each revision. It changes when a backup is restored."""
        return self._runner.group

    @property
    def is_begun(self) -> bool:
        """Whether this node has applied anything. Before that, it does not know `group`."""
        return self._applier.position > 0 or self._applier.members is not None

    @property
    def version(self) -> int:
        """Newest peer version that every member reads, as far as this node has applied. Compare it with `Since`."""
        return self._replica.version

    @property
    def effects_id(self) -> bytes:
        """The cluster's random id for effect keys; empty until this node has applied a version."""
        return self._replica.effects_id

    @property
    def leading_term(self) -> int | None:
        """Raft term that this node believes that it leads, or None."""
        return self._replica.raft.term if self._replica.raft.is_leader else None

    def unix_ms(self) -> int:
        """Return the cluster's time for the timestamp of a command."""
        return self._time.unix_ms()

    @property
    def knows_time(self) -> bool:
        """Whether `unix_ms` is cluster time. Until a majority of the clocks agrees, it is this node's wall clock."""
        return self._time.is_known

    def removal_unix_ms(self) -> int | None:
        """Return the cluster's time for ages, or None while it is too uncertain to remove anything by age."""
        return self._time.removal_unix_ms()

    # Writes

    async def submit[OutcomeT](
        self, command: Command, timeout_s: float, expected: type[OutcomeT], *, key: str = ""
    ) -> OutcomeT:
        """Commit a command, and return its result once this node has applied it.

        Args:
            key: idempotency key for a command of a log or a step. Other commands contain their keys.

        Raises:
            Refused: the command breaks a rule, or the state machine refused it.
            Unavailable, Undecided: as `propose`; or `BEHIND`, a member has an older version than the command needs.
        """
        if self.version < NEWEST_VERSION:
            await self.wait_version(required_version(command), "this call", timeout_s)
        (outcome,) = await self.propose(encode_with_key(command, key), timeout_s)
        return unwrap_outcome(outcome, expected)

    async def submit_all[OutcomeT](
        self, commands: Sequence[tuple[Command, str]], timeout_s: float, expected: type[OutcomeT]
    ) -> list[OutcomeT | Refused]:
        """Commit commands, each with its `key`, in order and in few proposals. Return a result or refusal for each.

        The timeout applies to each proposal. There is only one, unless the commands exceed the size of a command.

        Raises:
            Unavailable, Undecided: as `submit`.
        """
        await self.wait_readable((command for command, _ in commands), timeout_s)
        encoded = [_encode_or_refuse(command, key) for command, key in commands]
        outcomes: list[Outcome] = []
        with undecided_once_any(outcomes, len(commands)):
            for batch in batch_commands(each for each in encoded if isinstance(each, bytes)):
                outcomes += await self.propose(batch, timeout_s)
        rest = iter(outcomes)
        return [result_or_refusal(next(rest), expected) if isinstance(each, bytes) else each for each in encoded]

    async def propose(self, data: bytes, timeout_s: float) -> Outcomes:
        """Propose encoded commands and return their outcomes.

        A client's commands are committed only under the access rules that they were checked against. If these change
        first, the commands are checked and proposed again.

        Raises:
            Denied: the rules refuse the call now; these commands were not written.
            Unavailable: nothing was written.
            Undecided: the commands may have been committed; retry.
        """
        if self._replica.version < Since.ALWAYS:
            await self.wait_version(Since.ALWAYS, "writing", timeout_s)
        recheck = RECHECK.get()
        if recheck is None:
            return await self._propose(data, timeout_s)
        clock, rules = asyncio.get_running_loop().time, self._applier.rules
        ends_s = clock() + timeout_s
        for _ in range(RECHECKS):
            recheck()
            # Also position 0, and in every version: a node that is behind knows neither the rules nor the version.
            outcomes = await self._propose(data + access_field(rules.position), timeout_s)
            if not (outcomes and isinstance(outcomes[0], OlderRules)):
                return outcomes
            timeout_s = ends_s - clock()  # this node has applied the refusal, and so the newer rules
            if timeout_s <= 0:
                break
        raise Unavailable("the access rules kept changing; nothing was written, retry", reason=Reason.BEHIND)

    async def _propose(self, data: bytes, timeout_s: float) -> Outcomes:
        try:
            return await self._runner.propose(data, timeout_s)
        except TallystickError as error:
            self.failures[error.reason] += 1
            raise

    # Reads

    async def ready(self, read_from: ReadOptions, *, uses_lease: bool = True) -> None:
        """Wait until this node can serve a read.

        Raises:
            Denied: the access rules have changed meanwhile, and refuse the call.
            Unavailable, Undecided: this node cannot provide the requested consistency.
        """
        if not self._runner.may_be_read:
            raise Unavailable("this node's state is damaged or incomplete; use another node", reason=Reason.BEHIND)
        if read_from.consistency is Consistency.LINEARIZABLE:
            if not (uses_lease and self._runner.read_under_lease()):
                try:
                    async with asyncio.timeout(read_from.timeout_s):
                        await self._barrier.wait()
                except TimeoutError:
                    raise NoLeader("no majority answered this node in time") from None
            self.has_caught_up = True
            _recheck()
        elif read_from.consistency is Consistency.SESSION:
            await self.reach(read_from.position, read_from.timeout_s)
        if not self.position:
            self._runner.check_not_empty()

    async def catch_up(self, timeout_s: float) -> None:
        """Wait until this node has applied every acknowledged write. Raises as `ready`."""
        await self.ready(ReadOptions(Consistency.LINEARIZABLE, 0, timeout_s))

    async def confirm_time(self, timeout_s: float) -> None:
        """Catch up, also with the cluster time of a majority, so that a timer can be counted from `unix_ms`.

        A leader's lease doesn't do for that, since only the other nodes show that its clock has stood still.
        """
        await self.ready(ReadOptions(Consistency.LINEARIZABLE, 0, timeout_s), uses_lease=False)

    async def wait_caught_up(self) -> None:
        """Wait until this node has applied all that was committed when it first reached a leader."""
        while not self.has_caught_up:
            try:
                await self.catch_up(BARRIER_TIMEOUT_S)
            except Unavailable:
                await asyncio.sleep(_RETRY_S)

    async def recheck_newest(self, timeout_s: float) -> None:
        """Check a client's call against all acknowledged access rules, before work that is no command of the log.

        A leader that has applied what it has committed asks no majority: without one, it commits no change of members.

        Raises:
            Denied: they refuse it.
            Unavailable: this node cannot catch up with them.
        """
        committed = self._runner.leading_commit_index
        if committed is not None and committed <= self._applier.applied_index:
            _recheck()
        else:
            await self.catch_up(min(timeout_s, BARRIER_TIMEOUT_S))

    async def wait_readable(self, commands: Iterable[Command], timeout_s: float) -> None:
        """Return if every member reads these commands. Raises as `wait_version`."""
        if self.version < NEWEST_VERSION and (needed := max(map(required_version, commands), default=None)):
            await self.wait_version(needed, "this call", timeout_s)

    async def wait_version(self, needed: Since, what: str, timeout_s: float) -> None:
        """Return if every member reads the commands of a version. This node may not have applied that news yet.

        Args:
            what: the feature, for the error.

        Raises:
            Unavailable: `BEHIND`, a member has an older version.
        """
        if self.version >= needed:
            return
        deadline = deadline_in(timeout_s := min(timeout_s, BARRIER_TIMEOUT_S))
        await self.catch_up(timeout_s)
        # The first leader of older data is about to raise the version. That is no event which could be awaited.
        while self.version < OLDEST_VERSION and deadline_in(_RAISE_S) < deadline:  # noqa: ASYNC110
            await asyncio.sleep(_RAISE_S)
        if self.version < needed:
            raise Unavailable(f"{what} works only once all nodes are upgraded to this version", reason=Reason.BEHIND)

    async def reach(self, position: int, timeout_s: float) -> None:
        """Wait until this node has applied a global position.

        Raises:
            Compacted: the cluster has no such position, since it was restored from a backup or created again.
            Unavailable: `BEHIND`, the timeout passed first.
        """
        if self._applier.position >= position:
            return
        try:
            async with asyncio.timeout(timeout_s):
                if not await self._reaches_soon(position):
                    await self._barrier.wait()  # now this node has applied every position that a client can have seen
        except TimeoutError, NoLeader:
            message = (
                f"this node has applied position {self._applier.position}, but position {position} was "
                "requested; use another node or retry"
            )
            raise Unavailable(message, reason=Reason.BEHIND) from None
        _recheck()
        if self._applier.position < position:
            raise other_history((self.group, position), (self.group, self._applier.position))

    async def _reaches_soon(self, position: int) -> bool:
        """Return whether this node reaches a position within `_LAG_S`."""
        try:
            async with asyncio.timeout(_LAG_S):
                await self._applier.wait_applied(position)
        except TimeoutError:
            return False
        return True

    def read_or_stop[Found](self, look: Callable[[], Found]) -> Found:
        """Return the result of a query; stop the node if the query fails because of damage or the disk.

        Raises:
            Corrupt: the stored state is damaged.
            Unavailable: `STOPPING`, the stored state could not be read.
        """
        try:
            return look()
        except (DatabaseDamagedError, DiskFailedError) as error:
            raise self.stop_for_damage(error) from error

    async def read_or_stop_async[Found](self, look: Callable[[], Awaitable[Found]]) -> Found:
        """Await a query that yields to the event loop; errors as in `read_or_stop`."""
        try:
            return await look()
        except (DatabaseDamagedError, DiskFailedError) as error:
            raise self.stop_for_damage(error) from error

    async def read_in_steps[Found](self, search: Generator[object, None, Found]) -> Found:
        """Return the result of a long query. Other tasks run whenever it yields. Errors are as in `read_or_stop`."""
        with contextlib.closing(search):
            while True:
                try:
                    self.read_or_stop(lambda: next(search))
                except StopIteration as ended:
                    found: Found = ended.value
                    return found
                await asyncio.sleep(0)

    def stop_for_damage(self, error: DatabaseDamagedError | DiskFailedError) -> Corrupt | Unavailable:
        """Stop the node, and return the error to raise."""
        self._on_damage(error)
        if isinstance(error, DiskFailedError) or not error.is_certain:
            return Unavailable("this node could not read its state, and stops", reason=Reason.STOPPING)
        return Corrupt(str(error))


def deadline_in(timeout_s: float) -> float:
    """Return the time of the event loop at which a timeout ends."""
    return asyncio.get_running_loop().time() + timeout_s


def remaining_s(deadline: float, message: str = "the call's time was up before its write was proposed; retry") -> float:
    """Return the seconds until a deadline.

    Raises:
        Overloaded: with this message, if no time is left.
    """
    left = deadline - asyncio.get_running_loop().time()
    if left <= 0:
        raise Overloaded(message)
    return left


@contextlib.contextmanager
def undecided_once_any(decided: Sized, total: int) -> Iterator[None]:
    """Around several proposals: once `decided` has an outcome, no error may say that nothing was written."""
    try:
        yield
    except (Unavailable, Denied) as error:
        if decided:
            raise Undecided(f"{len(decided)} of {total} mutations were committed, then: {error.message}") from error
        raise


def other_history(seen: tuple[int, int], newest: tuple[int, int]) -> Compacted:
    """Return the error for a revision (group, position) that is not part of this cluster's history.

    Its `oldest` is 0, a position that exists in every history.
    """
    seen_text, newest_text = (f"{group}.{position}" for group, position in (seen, newest))
    return Compacted(
        f"revision {seen_text} does not exist: this cluster is at {newest_text}. The cluster was "
        "restored from a backup, or created again. Read the state again, and continue from the "
        "returned revision",
        metadata={"seen": seen_text, "newest": newest_text, "oldest": "0"},
    )


def unwrap_outcome[OutcomeT](outcome: Outcome, expected: type[OutcomeT]) -> OutcomeT:
    """Return the outcome, or raise it if it is a refusal."""
    if isinstance(outcome, Refusal):
        raise error_for(outcome.reason, outcome.message, outcome.metadata)
    if not isinstance(outcome, expected):
        raise TallystickError(f"expected {expected.__name__}, but the committed command returned {outcome!r}")
    return outcome


def result_or_refusal[OutcomeT](outcome: Outcome, expected: type[OutcomeT]) -> OutcomeT | Refused:
    """Return the outcome, or the error for it if it is a refusal."""
    try:
        return unwrap_outcome(outcome, expected)
    except Refused as error:
        return error


def page_items(field: str, limit: int) -> int:
    """Return the page size for a requested limit, where 0 means the default.

    Raises:
        Invalid: `TOO_LARGE`.
    """
    if limit > limits.PAGE_ITEMS:
        raise Invalid(
            f"{field} is {limit}; the maximum of a page is {limits.PAGE_ITEMS} items",
            reason=Reason.TOO_LARGE,
            metadata={"field": field, "limit": str(limits.PAGE_ITEMS)},
        )
    return limit or DEFAULT_PAGE_ITEMS


def _recheck() -> None:
    if (recheck := RECHECK.get()) is not None:
        recheck()


def encode_with_key(command: Command, key: str) -> bytes:
    """Check and encode a command, with the `key` of `ReplicatedLog.submit`."""
    return encode_request(cast("AgentCommand | StepCommand", command), key) if key else encode_command(command)


def _encode_or_refuse(command: Command, key: str) -> bytes | Refused:
    try:
        return encode_with_key(command, key)
    except Refused as error:
        return error
