"""Values that describe steps."""

from __future__ import annotations

import enum
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from typing import Final

from tallystick._model import convert
from tallystick._model.fields import Fields
from tallystick._model.json import JSON, JSONLike, PayloadRef, decode, to_time
from tallystick._model.log import Revision
from tallystick.errors import Corrupt
from tallystick.runs.serialization.large_results import payload_reference
from tallystick.v1 import step_pb2

ERROR_BYTES: Final = 16 * 1024
"""Maximum size of an error message, in UTF-8; the rest is cut off."""

_ERROR_TYPE_BYTES: Final = 200

SETTLED: Final = "Settled"
"""The type of the error of a step that a person ended as failed."""


class StepStatus(enum.StrEnum):
    """State of the newest attempt at a step."""

    BEGUN = "begun"
    """The attempt has started and has no result yet. Its side effect may have happened."""
    COMPLETED = "completed"
    """Final: the step never runs again."""
    FAILED = "failed"


@dataclass(frozen=True, slots=True)
class StepError:
    """The type and message of the exception that made a step fail."""

    type: str
    message: str

    def __str__(self) -> str:
        return f"{self.type}: {self.message}"

    @classmethod
    def of(cls, error: StepError | BaseException, redact: Callable[[str], str] = str) -> StepError:
        """Return type and text of an exception as they are stored: valid Unicode, redacted, then cut to a size."""
        kind, text = (error.type, error.message) if isinstance(error, StepError) else _describe(error)
        return cls(_truncate(kind, _ERROR_TYPE_BYTES), _truncate(redact(text), ERROR_BYTES))


@dataclass(frozen=True, slots=True)
class Step:
    """The newest attempt at a step.

    Attributes:
        attempt: 1, 2, ...
        effect_key: the same for all attempts and on all branches. Pass it to the called service, to detect repeated
            calls.
        actor, epoch: the writer that started the attempt, and the epoch of its lease (0: none).
        begun_seq, ended_seq: seqs of its mutations; `ended_seq` is 0 while it has no result.
        revision: revision of the newest of them.
        result_json: result of a completed step as JSON text; empty if it was not requested.
        error: error of a failed step; None if it was not requested.
        refused_change_json: a change of the state that was refused when the step completed, and is not made yet, as
            JSON text; else empty.
        preview: its arguments in short, if it has ended in a run of a client with `previews`, and its result or error
            was requested; else empty.
    """

    name: str
    status: StepStatus
    attempt: int
    effect_key: str
    actor: str
    epoch: int
    begun_seq: int
    begun_unix_ms: int
    ended_seq: int
    ended_unix_ms: int
    revision: Revision
    result_json: bytes = b""
    error: StepError | None = None
    refused_change_json: bytes = b""
    preview: str = ""

    @property
    def refused_change(self) -> JSON:
        """The refused change: an object with `reason`, `message` and `operations`. None if there is none."""
        return decode(self.refused_change_json)

    @property
    def result(self) -> JSON:
        """The result of a completed step, decoded."""
        return decode(self.result_json)

    @property
    def payload(self) -> PayloadRef | None:
        """The payload with the result, for a large one in a listing; `Steps.get` fetches it. Otherwise None."""
        return payload_reference(self.result)

    @property
    def begun(self) -> datetime:
        """When this attempt started, by cluster time."""
        return to_time(self.begun_unix_ms)

    @property
    def ended(self) -> datetime | None:
        """When it completed or failed; None if it has not."""
        return to_time(self.ended_unix_ms) if self.ended_seq else None

    @property
    def duration_s(self) -> float | None:
        """How long this attempt took, in seconds; None if it has not ended."""
        return (self.ended_unix_ms - self.begun_unix_ms) / 1000 if self.ended_seq else None


@dataclass(frozen=True, slots=True)
class Happened:
    """The answer of a probe that found that the side effect happened, with the step's result.

    This is a class because the result may be None.
    """

    result: JSONLike = None


_STATUSES: Final = {
    step_pb2.STEP_STATUS_BEGUN: StepStatus.BEGUN,
    step_pb2.STEP_STATUS_COMPLETED: StepStatus.COMPLETED,
    step_pb2.STEP_STATUS_FAILED: StepStatus.FAILED,
}


def _status(number: step_pb2.StepStatus.ValueType) -> StepStatus:
    status = _STATUSES.get(number)
    if status is None:
        raise Corrupt(f"unknown step status {number}: upgrade this client to the version of the cluster")
    return status


_error: Final = Fields()(step_pb2.StepError, StepError)
step_of: Final = Fields()(
    step_pb2.StepInfo,
    Step,
    status=_status,
    revision=convert.revision,
    result_json="result",
    error=_error,
    omit=("input_digest", "cause", "details"),
    refused_change_json="refused_change",
)


def _describe(error: BaseException) -> tuple[str, str]:
    try:
        return type(error).__name__, str(error)
    except Exception as failure:  # noqa: BLE001 - the text of any exception may fail; the step is recorded all the same
        return type(error).__name__, f"(its text is not available: {type(failure).__name__})"


def _truncate(text: str, size_bytes: int) -> str:
    """Return the start of a text as valid Unicode, cut to a size in UTF-8."""
    return text.encode(errors="replace")[:size_bytes].decode(errors="ignore")
