"""Finds the children whose errors have ended a run, and retries them when that run is retried."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

from tallystick._model.json import JSON
from tallystick.errors import Refused
from tallystick.runs.failures import Failure
from tallystick.v1 import workflow_pb2
from tallystick.workflows.store import WorkflowStore

logger = logging.getLogger(__name__)


class FailedChildren:
    """The runs whose results one execution has asked for and not got."""

    def __init__(self, store: WorkflowStore, parent: workflow_pb2.RunInfo) -> None:
        self._store, self._parent = store, workflow_pb2.RunName(agent=parent.agent, id=parent.id)
        self._errors: dict[tuple[str, str], Exception | None] = {}

    @contextmanager
    def awaiting(self, agent: str, run_id: str) -> Iterator[None]:
        """Within the block, the code waits for the result of a run."""
        self._errors.setdefault((agent, run_id))
        try:
            yield
        except Exception as error:
            self._errors[agent, run_id] = error
            raise
        self._errors.pop((agent, run_id), None)

    async def that_ended(self, failures: Sequence[Failure]) -> list[JSON]:
        """Return the agent, the id and the number of retries of each child to retry after these failures."""
        errors = self._errors.copy()
        names = [name for name, error in errors.items() if any(each.is_raised_as(error) for each in failures)]
        if names:  # `gather` raises the first error, while those of other children are still on their way.
            names += [name for name, error in errors.items() if error is None]
        found: list[JSON] = []
        for name in names:
            with suppress(Refused):
                run = (await self._store.get(*name, is_brief=True)).run
                if run.status != workflow_pb2.RUN_STATUS_DONE and run.parent == self._parent:  # It may yet fail.
                    found.append([*name, run.retries])
        return found

    async def retry(self, children: Sequence[tuple[str, str, int]]) -> None:
        """Retry what `that_ended` has returned, unless an earlier execution or a person has done so."""
        for agent, run_id, retries in children:
            try:
                run = (await self._store.get(agent, run_id, is_brief=True)).run
                if run.status == workflow_pb2.RUN_STATUS_FAILED and run.retries == retries:
                    await self._store.retry(agent, run_id, retries)
            except Refused as error:
                logger.warning(
                    "run %s cannot retry its child %s of agent %s: %s", self._parent.id, run_id, agent, error
                )
