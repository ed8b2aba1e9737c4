"""A run remembers which context a name stood for, so that it notices a deletion even if the name is in use again."""

from __future__ import annotations

from tallystick._model.digests import digest_of
from tallystick.errors import NotFound, Reason
from tallystick.runs.notes import EXISTED
from tallystick.workflows.execution import Execution


def has_used(execution: Execution, name: str) -> bool:
    """Return whether the run has used a context of this name since its last retry."""
    return execution.run.replay.notes.get(EXISTED, _key(execution, name)) is not None


async def record_use(execution: Execution, name: str, guid: bytes) -> None:
    """Remember a context. Raises `NotFound` if the run has used another one of this name."""
    notes, key = execution.run.replay.notes, _key(execution, name)
    if (note := notes.get(EXISTED, key)) is None:
        notes.add(EXISTED, key, {"guid": guid.hex()})
        await notes.write()
    elif note.value["guid"] != guid.hex():
        raise NotFound(
            f"context {name!r} was deleted while run {execution.id!r} used it, and another context has its name now",
            reason=Reason.CONTEXT_NOT_FOUND,
        )


def _key(execution: Execution, name: str) -> str:
    return digest_of(["context", name, execution.retries])
