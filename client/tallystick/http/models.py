"""The bodies of requests and answers, from which the OpenAPI document is made.

Answers are the records of the command line's `--json`. They are described here, but not checked for each request.
"""

from __future__ import annotations

from itertools import islice
from typing import Annotated, Any, Literal, NotRequired, TypedDict

from pydantic import BaseModel, ConfigDict, Field, field_validator, model_validator

from tallystick._model.json import dumps
from tallystick._model.tags import HIGHEST_PRIORITY
from tallystick.errors import Invalid, Reason
from tallystick.http.limits import MESSAGE_BYTES, OPERATIONS
from tallystick.workflows.values import RunStatus

Time = Annotated[str, Field(json_schema_extra={"format": "date-time"})]
RevisionText = Annotated[str, Field(description="A position in the history of all agents. A watch can begin after it.")]
NextCursor = Annotated[str | None, Field(description="The `cursor` of the next page, or null on the last page.")]
Seconds = Annotated[float, Field(ge=0, le=1e9)]


class _Body(BaseModel):
    model_config = ConfigDict(strict=True, extra="forbid")  # A misspelt member must not be ignored.

    @model_validator(mode="before")
    @classmethod
    def _with_few_members(cls, value: object) -> object:
        """Pydantic would describe each unknown member, which takes seconds for the most that a body can have."""
        if isinstance(value, dict) and len(value) > len(cls.model_fields):  # Then one of its first is unknown.
            names = [*islice(value, len(cls.model_fields) + 1), *cls.model_fields]
            return {name: value[name] for name in names if name in value}
        return value


class NewOperation(_Body):
    """A change of the state. `path` is a JSON Pointer, and only `delete` has no `value`."""

    kind: Literal["set", "add", "delete", "merge", "append", "insert", "increment", "replace", "trim"]
    path: str = ""
    value: Any = None


class NewMutation(_Body):
    """Either `operations`, which are applied all or none, or an event of a `kind` that leaves the state as it is."""

    operations: Annotated[list[NewOperation], Field(fail_fast=True)] | None = None
    kind: str | None = None
    payload: Any = None
    cause: str = ""
    schema_version: Annotated[int, Field(ge=0, lt=2**31)] = 0

    @field_validator("operations", mode="before")
    @classmethod
    def _within_limit(cls, operations: object) -> object:
        if isinstance(operations, list) and len(operations) > OPERATIONS:
            metadata = {"field": "operations", "limit": str(OPERATIONS), "unit": "items"}
            raise Invalid(f"too many operations; the limit is {OPERATIONS}", reason=Reason.TOO_LARGE, metadata=metadata)
        return operations


class NewCheckpoint(_Body):
    """A name for the end of the log."""

    name: str
    metadata: dict[str, Any] | None = None


class NewRun(_Body):
    """A run of a workflow. It is due now, `at` a time, or after `delay_s`."""

    workflow: str
    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    id: Annotated[str | None, Field(description="The same id returns the same run. Default: the Idempotency-Key.")] = (
        None
    )
    at: Time | None = None
    delay_s: Seconds | None = None
    timeout_s: Seconds | None = None
    if_busy: Literal["queue", "reject", "interrupt", "replace"] = "queue"
    tags: Annotated[dict[str, str] | None, Field(description="Up to 16 names and values to find it by.")] = None
    priority: Annotated[int | None, Field(ge=0, le=HIGHEST_PRIORITY, description="The highest goes first.")] = None


class NewMessage(_Body):
    """A message for the inbox of an agent. It can be any JSON but null.

    With the id of a `run`, only that run can receive it, and it is refused with 409 once the run has ended.
    """

    message: Any
    run: str | None = None

    @field_validator("message")
    @classmethod
    def _within_limit(cls, message: object) -> object:
        if (size_bytes := len(dumps(message))) > MESSAGE_BYTES:
            metadata = {"field": "message", "limit": str(MESSAGE_BYTES), "unit": "bytes"}
            text = f"message has {size_bytes} bytes, the limit is {MESSAGE_BYTES}"
            raise Invalid(text, reason=Reason.TOO_LARGE, metadata=metadata)
        return message


class NewAnswer(_Body):
    """The answer to a question: true or false, or JSON that fits the question's `response_schema`.

    Send the question's `tag`. It is required under a `Policy`, and if an earlier question has had the same id.
    """

    value: Any
    tag: str | None = None
    cause: str = ""


class Problem(TypedDict):
    """An error. Programs match `reason`, since the texts may change."""

    type: str
    title: str
    status: int
    detail: str
    reason: str
    advice: str
    metadata: dict[str, str]


class Agent(TypedDict):
    """An agent in a listing. `seq` is the end of its log."""

    agent: str
    seq: int
    time: Time
    checkpoint: str | None
    revision: RevisionText
    log_size_bytes: int


class Checkpoint(TypedDict):
    """A named point of a log."""

    name: str
    seq: int
    metadata: dict[str, Any]
    actor: str
    time: Time
    revision: RevisionText


class State(TypedDict):
    """The state of an agent after the mutation `seq`."""

    state: Any
    seq: int
    time: Time | None
    revision: RevisionText
    checkpoint: Checkpoint | None
    state_version: int


class Operation(TypedDict):
    """A change of the state, as it was applied."""

    kind: str
    path: str
    value: NotRequired[Any]


class Mutation(TypedDict):
    """An entry of a log. Its `kind` is "state" if it has only operations."""

    seq: int
    kind: str
    operations: NotRequired[list[Operation]]
    payload: NotRequired[Any]
    cause: str
    actor: str
    time: Time
    revision: RevisionText


class Appended(TypedDict):
    """A committed mutation. `replayed` means that an earlier request with this key has committed it."""

    seq: int
    revision: RevisionText
    replayed: bool


class RunName(TypedDict):
    """The agent of a run, and the run's id."""

    agent: str
    id: str


class Divergence(TypedDict):
    """How the code differs from the history of a held run. All runs with the same hold have one `fingerprint`."""

    code: str
    message: str
    new_call: str
    stored_call: str
    arguments: list[str]
    remedy: str
    fingerprint: str


class RunSummary(RunName):
    """A run in a listing. `detail` says why it is not running, and `questions` has the ids that it waits for.

    A held run has a `divergence`, and the `resolve_commands` with which an operator can decide about it.
    """

    workflow: str
    status: RunStatus
    detail: str
    parent: RunName | None
    created: Time
    due: Time | None
    started: Time | None
    ended: Time | None
    questions: list[str]
    wants_message: bool
    recoveries: int
    usage: dict[str, float]
    divergence: Divergence | None
    resolve_commands: list[str]
    tags: dict[str, str]
    priority: int


class Run(RunSummary):
    """A run, with its `result` if it is done, or its `error` if it has failed."""

    arguments: Any
    result: Any
    error: str | None
    warnings: list[str]
    versions: list[str]


class Question(TypedDict):
    """An open question of an agent to a person."""

    id: str
    agent: str
    value: Any
    response_schema: Any
    asked: Time
    tag: str
    problem: NotRequired[str]


class Output(TypedDict):
    """Something that a run has emitted, the reset of a step's values, or the end, whose value is the run's status."""

    seq: int
    value: Any
    step: str
    attempt: int


class Status(TypedDict):
    """The present status of a run."""

    status: RunStatus


class Failure(TypedDict):
    """The error of a failed run. It is null for the users of a policy."""

    error: str | None


class OpenQuestions(TypedDict):
    """All open questions of a run that the caller may see. They replace those of the previous event."""

    items: list[Question]


RUN_EVENTS: dict[str, type] = dict.fromkeys(("value", "reset", "end"), Output)
"""The data of each event in the stream of a run."""
RUN_EVENTS |= {"status": Status, "failure": Failure, "questions": OpenQuestions, "problem": Problem}


class Context(TypedDict):
    """The content of a shared document."""

    context: str
    content: Any


class AgentPage(TypedDict):
    """A page of agents."""

    items: list[Agent]
    next_cursor: NextCursor


class MutationPage(TypedDict):
    """A page of a log."""

    items: list[Mutation]
    next_cursor: NextCursor


class CheckpointPage(TypedDict):
    """A page of checkpoints."""

    items: list[Checkpoint]
    next_cursor: NextCursor


class RunPage(TypedDict):
    """A page of runs. With a filter, it can be empty although more pages follow."""

    items: list[Run | RunSummary]
    next_cursor: NextCursor


class QuestionPage(TypedDict):
    """A page of questions."""

    items: list[Question]
    next_cursor: NextCursor
