"""How much of agents' logs a namespace keeps: `client.retention`.

Requests have no idempotency key, since repeating one has no further effect.
"""

from __future__ import annotations

import enum
from collections.abc import AsyncGenerator
from dataclasses import dataclass
from datetime import datetime
from typing import Final

from tallystick._connection.calls import Calls
from tallystick._model.convert import revision
from tallystick._model.fields import Fields
from tallystick._model.json import check_text, to_time
from tallystick._model.log import MAIN, Consistency, Revision
from tallystick.errors import Invalid
from tallystick.v1 import retention_pb2


@dataclass(frozen=True, slots=True)
class RetentionPolicy:
    """How much is kept of each log of a namespace. 0 means no limit; a mutation is removed if it exceeds any limit.

    Attributes:
        max_age_s: older mutations are removed.
        max_mutations: only this many of the newest mutations are kept.
        max_log_bytes: only the newest mutations up to this total size are kept, as they are serialized.
        archive: name of an archive in the nodes' configuration, to which mutations are written before their removal;
            empty: none.
    """

    max_age_s: int = 0
    max_mutations: int = 0
    max_log_bytes: int = 0
    archive: str = ""

    def __post_init__(self) -> None:
        for field in ("max_age_s", "max_mutations", "max_log_bytes"):
            value = getattr(self, field)
            if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value < 2**53:
                raise Invalid(f"{field} must be a whole number, at least 0", metadata={"field": field})


@dataclass(frozen=True, slots=True)
class RetentionInfo:
    """The policy of a namespace, with its author and time. `revision.position` is 0 if none was ever set."""

    policy: RetentionPolicy
    actor: str
    time_unix_ms: int
    revision: Revision

    @property
    def time(self) -> datetime:
        """When the policy was set, by cluster time."""
        return to_time(self.time_unix_ms)


class RetentionHold(enum.StrEnum):
    """What blocks the removal of mutations."""

    BRANCH = "branch"
    """A branch was forked there."""
    LEASE = "lease"
    """The holder of a lease may resume at this point, the newest checkpoint."""
    TURN = "turn"
    """An agent may resume at this point, the end of its last completed turn."""
    OTHER = "other"
    """A reason that this client version does not know."""


@dataclass(frozen=True, slots=True)
class RetentionHeld:
    """Something blocks the removal of this mutation and later ones. `detail` names the branch or lease holder."""

    hold: RetentionHold
    seq: int
    detail: str


@dataclass(frozen=True, slots=True)
class RetentionPlan:
    """What retention would remove of a log: the mutations from `first_seq` on and before `below_seq`.

    Attributes:
        first_seq: the oldest mutation in the log.
        wanted_below_seq: the policy alone would remove all mutations before this one.
        mutations, size_bytes, checkpoints: number and size of what would be removed.
        held: what blocks the removal of more.
    """

    agent: str
    branch: str
    first_seq: int
    head_seq: int
    below_seq: int
    wanted_below_seq: int
    mutations: int
    size_bytes: int
    checkpoints: int
    held: tuple[RetentionHeld, ...]


@dataclass(frozen=True, slots=True)
class RetainedLog:
    """What a run removed of a log.

    Attributes:
        first_seq: the oldest mutation that is left.
        mutations, size_bytes, checkpoints: number and size of what was removed.
        archived_to: archive file with the last of them; empty: none.
        failure: why less was removed than the policy requires; empty: everything was removed.
    """

    agent: str
    branch: str
    first_seq: int
    mutations: int
    size_bytes: int
    checkpoints: int
    archived_to: str
    failure: str


@dataclass(frozen=True, slots=True)
class CompactedLog:
    """What `Agent.compact` removed.

    Attributes:
        oldest_seq: the log is complete from the state at this seq on; 0 if nothing was ever removed.
        mutations, size_bytes, checkpoints: number and size of what was removed. A part whose answer was lost is not
            counted.
        archived_to: archive file with the last of them; empty: none.
        held: what blocks the removal of the rest; empty if nothing does.
    """

    oldest_seq: int
    mutations: int
    size_bytes: int
    checkpoints: int
    archived_to: str
    held: tuple[RetentionHeld, ...]
    revision: Revision


_HOLDS = {
    retention_pb2.RETENTION_HOLD_BRANCH: RetentionHold.BRANCH,
    retention_pb2.RETENTION_HOLD_LEASE: RetentionHold.LEASE,
    retention_pb2.RETENTION_HOLD_TURN: RetentionHold.TURN,
}


_fields: Final = Fields(agent="agent.agent", branch=("agent.branch", lambda branch: branch or MAIN), revision=revision)

policy_message: Final = Fields()(RetentionPolicy, retention_pb2.RetentionPolicy)
policy_of: Final = _fields(retention_pb2.RetentionPolicy, RetentionPolicy)
info_of: Final = _fields(retention_pb2.RetentionInfo, RetentionInfo, policy=policy_of, omit=("namespace",))
_held: Final = _fields(
    retention_pb2.RetentionHeld, RetentionHeld, hold=lambda number: _HOLDS.get(number, RetentionHold.OTHER)
)
plan_of: Final = _fields(retention_pb2.LogPlan, RetentionPlan, held=_held)
retained_of: Final = _fields(retention_pb2.LogRetained, RetainedLog)
compacted_of: Final = _fields(
    retention_pb2.CompactLogResponse, CompactedLog, held=_held, omit=("header", "more", "before", "hash")
)

PAGE: Final = 100


class Retention:
    """The retention policy of a namespace. Created by `Client.retention`; holds no connection.

    The leader applies the policy periodically: it removes the oldest mutations of each log, and the checkpoints among
    them that are not pinned. The state is kept, so agents continue as before.
    """

    def __init__(self, calls: Calls, *, namespace: str, actor: str, consistency: Consistency) -> None:
        self._calls = calls
        self._namespace = namespace
        self._actor = actor
        self._consistency = consistency

    async def set(self, policy: RetentionPolicy, *, timeout_s: float | None = None) -> RetentionInfo:
        """Set the policy of the namespace. Nothing is removed before the leader's next run; check `plan` first.

        Example:
            await client.retention.set(RetentionPolicy(max_age_s=30 * 86400, archive="cold"))

        Raises:
            Unavailable: nothing happened.
            Undecided: the policy may have been set: set it again.
        """
        request = retention_pb2.SetRetentionRequest(
            namespace=self._namespace, policy=policy_message(policy), actor=self._actor
        )
        answer = await self._calls.write(lambda node: node.retention.SetRetention, request, key="", timeout_s=timeout_s)
        self._calls.session.saw(answer.retention.revision)
        return info_of(answer.retention)

    async def get(self, *, consistency: Consistency | None = None, timeout_s: float | None = None) -> RetentionInfo:
        """Return the policy of the namespace; one without limits if none was set."""
        chosen = consistency or self._consistency
        request = retention_pb2.GetRetentionRequest(
            namespace=self._namespace, options=self._calls.session.read_options(chosen)
        )
        answer = await self._calls.read(
            lambda node: node.retention.GetRetention, request, consistency=chosen, timeout_s=timeout_s
        )
        return info_of(answer.retention)

    def plan(
        self,
        policy: RetentionPolicy | None = None,
        *,
        prefix: str = "",
        consistency: Consistency | None = None,
        timeout_s: float | None = None,
    ) -> AsyncGenerator[RetentionPlan]:
        """Yield what retention would remove of each log now, and what blocks more. Changes nothing.

        Logs from which the policy removes nothing are left out.

        Args:
            policy: use this policy instead of the one that is set.
            prefix: only agents with this name prefix.
            timeout_s: limits the fetch of each page.
        """
        return self._plan(policy, prefix, consistency or self._consistency, timeout_s)

    def run(self, *, prefix: str = "", timeout_s: float | None = None) -> AsyncGenerator[RetainedLog]:
        """Apply the policy now, and yield what was removed of each log, until nothing is left to remove.

        If the iteration is stopped early, the leader continues.

        Args:
            prefix: only agents with this name prefix.
            timeout_s: limits each request, which the leader answers after a part of the work.

        Raises:
            Unavailable: there is no leader, or it cannot commit now.
        """
        return self._run(prefix, timeout_s)

    async def _plan(
        self, policy: RetentionPolicy | None, prefix: str, consistency: Consistency, timeout_s: float | None
    ) -> AsyncGenerator[RetentionPlan]:
        check_text(prefix=prefix)
        request = retention_pb2.PlanRetentionRequest(namespace=self._namespace, prefix=prefix, limit=PAGE)
        if policy is not None:
            request.policy.CopyFrom(policy_message(policy))
        while True:
            request.options.CopyFrom(self._calls.session.read_options(consistency))
            page = await self._calls.read(
                lambda node: node.retention.PlanRetention, request, consistency=consistency, timeout_s=timeout_s
            )
            for message in page.logs:
                yield plan_of(message)
            if not page.more:
                return
            request.after.CopyFrom(page.last)

    async def _run(self, prefix: str, timeout_s: float | None) -> AsyncGenerator[RetainedLog]:
        check_text(prefix=prefix)
        request = retention_pb2.RunRetentionRequest(namespace=self._namespace, prefix=prefix)
        while True:
            answer = await self._calls.write(
                lambda node: node.retention.RunRetention, request, key="", timeout_s=timeout_s
            )
            for message in answer.logs:
                yield retained_of(message)
            if not answer.more:
                return
