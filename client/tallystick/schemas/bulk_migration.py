"""Migrate the states of many agents to a schema version.

- Nothing is stored between runs: the version of a state shows whether it must be migrated.
- An error of one agent is reported; an error of the cluster ends the run.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Final

from msgspec import Struct, field

from tallystick._client_state.calls import ClientCalls
from tallystick._model.log import MAIN, Consistency
from tallystick.errors import NotFound, Refused, TallystickError
from tallystick.history.branches import Branches
from tallystick.schemas.migration_results import (
    FAILURES,
    MigrationFailure,
    MigrationReport,
    MigrationResult,
    OnProgress,
)
from tallystick.schemas.state_migrator import StateMigrator
from tallystick.schemas.upcasters import UpcasterChain
from tallystick.v1 import common_pb2, state_pb2

MIGRATED_AT_ONCE: Final = 8
"""Default number of agents that are migrated at the same time."""

MAX_CONCURRENCY: Final = 64

_PAGE: Final = 200


class _Log(Struct, frozen=True):
    """A log, and the lowest version that its state can have."""

    ref: common_pb2.AgentRef
    version: int

    def __str__(self) -> str:
        branch = self.ref.branch or MAIN
        return self.ref.agent if branch == MAIN else f"{self.ref.agent}@{branch}"


class _Count(Struct):
    migrated: int = 0
    skipped: int = 0
    failed: int = 0
    failures: list[MigrationFailure] = field(default_factory=list)

    def add(self, ref: common_pb2.AgentRef, outcome: MigrationResult | Exception) -> None:
        if isinstance(outcome, MigrationResult):
            self.migrated += outcome.is_appended
            self.skipped += not outcome.is_appended
            return
        self.failed += 1
        if len(self.failures) < FAILURES:
            self.failures.append(MigrationFailure(ref.agent, ref.branch or MAIN, outcome))

    def report(self, log: str = "") -> MigrationReport:
        return MigrationReport(self.migrated, self.skipped, self.failed, tuple(self.failures), log)


class BulkMigration:
    """One run over the logs of agents whose names start with the prefix of the chain.

    Args:
        left_alone: longer prefixes with schemas of their own; their agents are left out.
    """

    def __init__(
        self,
        calls: ClientCalls,
        *,
        namespace: str,
        actor: str,
        chain: UpcasterChain,
        to_version: int,
        left_alone: tuple[str, ...],
        with_branches: bool,
        progress: OnProgress | None,
        timeout_s: float | None,
    ) -> None:
        self._calls = calls
        self._namespace = namespace
        self._actor = actor
        self._chain = chain
        self._to_version = to_version
        self._left_alone = left_alone
        self._with_branches = with_branches
        self._progress = progress
        self._timeout_s = timeout_s
        self._count = _Count()
        self._listing = asyncio.Lock()

    async def run(self, concurrency: int) -> MigrationReport:
        """Migrate all logs, `concurrency` of them at the same time.

        Raises:
            Unavailable, Undecided: no majority answers.
        """
        async with aclosing(self._logs()) as logs:
            try:
                async with asyncio.TaskGroup() as group:
                    for _ in range(concurrency):
                        group.create_task(self._work(logs))
            except ExceptionGroup as errors:
                raise errors.exceptions[0] from None
        return self._count.report()

    async def _work(self, logs: AsyncGenerator[_Log]) -> None:
        while True:
            async with self._listing:  # one task fetches a page while the others wait for it
                found = await anext(logs, None)
            if found is None:
                return
            outcome = await self._migrate(found)
            if outcome is None:
                continue
            self._count.add(found.ref, outcome)
            if self._progress is not None:
                returned = self._progress(self._count.report(str(found)))
                if inspect.isawaitable(returned):
                    await returned

    async def _migrate(self, log: _Log) -> MigrationResult | Exception | None:
        """Migrate one log and return the result or error; None if the log was deleted."""
        if log.version >= self._to_version:
            return MigrationResult(log.version, log.version, 0, 0)
        migrator = StateMigrator(self._calls, log.ref, actor=self._actor, epoch=0)
        try:
            return await migrator.bring(self._chain, self._to_version, self._timeout_s)
        except Refused as refused:
            return None if isinstance(refused, NotFound) else refused
        except TallystickError:
            raise
        except Exception as error:  # noqa: BLE001 - an upcaster raised it, about this one state
            return error

    async def _logs(self) -> AsyncGenerator[_Log]:
        consistency = Consistency.LINEARIZABLE
        request = state_pb2.ListAgentsRequest(namespace=self._namespace, prefix=self._chain.subject.name, limit=_PAGE)
        while True:
            request.options.CopyFrom(self._calls.session.read_options(consistency))
            page = await self._calls.read(
                lambda node: node.state.ListAgents, request, consistency=consistency, timeout_s=self._timeout_s
            )
            for message in page.agents:
                if message.agent.agent.startswith(self._left_alone):
                    continue
                yield _Log(message.agent, message.state_version)
                if self._with_branches:
                    async for branch in self._branches(message.agent):
                        yield branch
            if not (page.more and page.agents):
                return
            request.after = page.agents[-1].agent.agent

    async def _branches(self, agent: common_pb2.AgentRef) -> AsyncGenerator[_Log]:
        branches = Branches(self._calls, agent, self._actor)
        try:
            async for branch in branches.list(Consistency.LINEARIZABLE, self._timeout_s):
                if branch.name != MAIN:
                    ref = common_pb2.AgentRef(namespace=self._namespace, agent=agent.agent, branch=branch.name)
                    yield _Log(ref, 0)
        except NotFound:  # deleted meanwhile
            return
