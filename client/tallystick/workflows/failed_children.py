"""Retries a run's failed children together with that run."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from tallystick._model.json import JSON
from tallystick._warnings import WarningCode, warn
from tallystick.errors import Refused
from tallystick.runs.retries.failures import Failure
from tallystick.v1 import workflow_pb2
from tallystick.workflows.store import WorkflowStore

logger = logging.getLogger(__name__)


class FailedChildren:
    """The runs that one execution has started or awaited, and whose results it has not got."""

    def __init__(self, store: WorkflowStore, parent: workflow_pb2.RunInfo) -> None:
        self._store, self._parent = store, workflow_pb2.RunName(agent=parent.agent, id=parent.id)
        self._errors: dict[tuple[str, str], Exception | None] = {}
        self._unawaited: dict[tuple[str, str], None] = {}
        self._to_retry: dict[tuple[str, str], int] = {}
        self.unlisted_until_ms = 0
        """0.3.0 didn't list the children to retry. They are those that had failed by then and are awaited again."""

    def was_started(self, agent: str, run_id: str) -> None:
        """Record a child, which the code may await later."""
        self._unawaited[agent, run_id] = None

    @contextmanager
    def awaiting(self, agent: str, run_id: str) -> Iterator[None]:
        """Within the block, the code waits for the result of a run."""
        self._errors.setdefault((agent, run_id))
        self._unawaited.pop((agent, run_id), None)
        try:
            yield
        except Exception as error:
            self._errors[agent, run_id] = error
            raise
        self._errors.pop((agent, run_id), None)

    async def that_ended(self, failures: Sequence[Failure]) -> dict[str, JSON]:
        """Return the children to retry after these failures, as fields of the run's stored error."""
        errors = self._errors.copy()
        names = [name for name, error in errors.items() if any(each.is_raised_as(error) for each in failures)]
        if not names:
            return {}
        # `gather` raises the first error, while those of other children are still on their way.
        names += [name for name, error in errors.items() if error is None]
        return {"children": await self._not_done(names), "unawaited": await self._not_done(list(self._unawaited))}

    async def retry(self, failure: Mapping[str, Any]) -> None:
        """Retry the children that the code had awaited. The others are left until it awaits them, which it may not."""
        self._to_retry = {(agent, run_id): retries for agent, run_id, retries in failure.get("unawaited", ())}
        for agent, run_id, retries in failure.get("children", ()):
            await self._retry(agent, run_id, retries)

    async def retry_if_left(self, agent: str, run_id: str) -> None:
        """Retry a child that the code awaits now, and had not got to when another child's error ended it."""
        if (retries := self._to_retry.pop((agent, run_id), None)) is not None or self.unlisted_until_ms:
            await self._retry(agent, run_id, retries)

    async def _not_done(self, names: list[tuple[str, str]]) -> list[JSON]:
        """Return the agent, the id and the number of retries of each child that has failed or may yet fail."""
        return [
            [run.agent, run.id, run.retries]
            async for run in self._store.get_many(names)
            if run and run.status != workflow_pb2.RUN_STATUS_DONE and run.parent == self._parent
        ]

    async def _retry(self, agent: str, run_id: str, retries: int | None) -> None:
        """An earlier execution or a person may have done so."""
        try:
            run = (await self._store.get(agent, run_id, is_brief=True)).run
            is_unlisted = run.parent == self._parent and run.ended_unix_ms < self.unlisted_until_ms
            if run.status == workflow_pb2.RUN_STATUS_FAILED and (run.retries == retries or is_unlisted):
                await self._store.retry(agent, run_id, run.retries)
        except Refused as error:
            warn(
                logger,
                "run %s cannot retry its child %s of agent %s: %s",
                self._parent.id,
                run_id,
                agent,
                error,
                code=WarningCode.CHILD_UNREACHED,
            )
