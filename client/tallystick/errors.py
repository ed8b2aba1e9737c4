"""The errors of Tallystick, shared by client and node.

    TallystickError
    ├── Refused            the request was refused and changed nothing; do not retry it unchanged
    │   ├── NotFound
    │   ├── AlreadyExists
    │   ├── Conflict       the log does not end at `expected_seq`
    │   ├── StaleOwner     the caller no longer holds the lease
    │   ├── Invalid        the request breaks a rule or a limit
    │   ├── Compacted      the requested history was removed
    │   ├── Denied
    │   └── QuotaExceeded
    ├── Unavailable        the request was not applied: safe to retry
    │   ├── NoLeader
    │   └── Overloaded
    ├── Undecided          the outcome is unknown: retry with the same idempotency key
    └── Corrupt            stored data is damaged: the node stops

- Programs match the reason code; the text is for people and may change.
- The place that raises an error gives the advice. The advice in `REASONS` must fit every place that gives none.
- Each reason belongs to one class and one gRPC status; a new reason is a new row of `REASONS`.
- The module imports only the standard library, since the node uses it too.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar, Final

ERROR_DOMAIN: Final = "tallystick"
"""`google.rpc.ErrorInfo.domain` of every Tallystick error."""

_ADVICE_KEY: Final = "advice"
"""The entry of the metadata in which a node sends the advice of the place that raised an error."""

TOKEN_HASH_KEY: Final = "token_hash"  # noqa: S105 - the name of a field
"""In the metadata of a refusal: the first `TOKEN_HASH_CHARS` hex digits of the token's SHA-256."""
TOKEN_HASH_CHARS: Final = 8


class Reason(enum.StrEnum):
    """The reason codes, as they travel in `google.rpc.ErrorInfo.reason`."""

    AGENT_NOT_FOUND = "AGENT_NOT_FOUND"
    BRANCH_NOT_FOUND = "BRANCH_NOT_FOUND"
    CHECKPOINT_NOT_FOUND = "CHECKPOINT_NOT_FOUND"
    SEQ_NOT_FOUND = "SEQ_NOT_FOUND"
    TIME_NOT_FOUND = "TIME_NOT_FOUND"
    PATH_NOT_FOUND = "PATH_NOT_FOUND"
    AGENT_EXISTS = "AGENT_EXISTS"
    CHECKPOINT_EXISTS = "CHECKPOINT_EXISTS"
    TEAM_CHECKPOINT_NOT_FOUND = "TEAM_CHECKPOINT_NOT_FOUND"
    TEAM_CHECKPOINT_EXISTS = "TEAM_CHECKPOINT_EXISTS"
    BRANCH_EXISTS = "BRANCH_EXISTS"
    MEMBER_NOT_FOUND = "MEMBER_NOT_FOUND"
    MEMBER_EXISTS = "MEMBER_EXISTS"
    CONTEXT_NOT_FOUND = "CONTEXT_NOT_FOUND"
    VERSION_NOT_FOUND = "VERSION_NOT_FOUND"
    CONTEXT_EXISTS = "CONTEXT_EXISTS"
    VERSION_EXISTS = "VERSION_EXISTS"
    SEQ_CONFLICT = "SEQ_CONFLICT"
    MERGE_CONFLICT = "MERGE_CONFLICT"
    EPOCH_CONFLICT = "EPOCH_CONFLICT"
    BRANCH_IN_USE = "BRANCH_IN_USE"
    WRITER_IN_USE = "WRITER_IN_USE"
    TASK_CLAIMED = "TASK_CLAIMED"
    LEASE_HELD = "LEASE_HELD"
    LEASE_DONE = "LEASE_DONE"
    PAYLOAD_NOT_FOUND = "PAYLOAD_NOT_FOUND"
    CHUNK_MISSING = "CHUNK_MISSING"
    STEP_NOT_FOUND = "STEP_NOT_FOUND"
    STEP_CONFLICT = "STEP_CONFLICT"
    STEP_AMBIGUOUS = "STEP_AMBIGUOUS"
    STEP_FAILED = "STEP_FAILED"
    TURN_CONFLICT = "TURN_CONFLICT"
    QUESTION_NOT_FOUND = "QUESTION_NOT_FOUND"
    QUESTION_EXISTS = "QUESTION_EXISTS"
    QUESTION_ANSWERED = "QUESTION_ANSWERED"
    QUESTION_NEEDS_TAG = "QUESTION_NEEDS_TAG"
    RUN_NOT_FOUND = "RUN_NOT_FOUND"
    SCHEDULE_NOT_FOUND = "SCHEDULE_NOT_FOUND"
    RUN_CONFLICT = "RUN_CONFLICT"
    RUN_SHARED = "RUN_SHARED"
    RUN_OUTDATED = "RUN_OUTDATED"
    RUN_CIRCLE = "RUN_CIRCLE"
    SHARED_THREAD = "SHARED_THREAD"
    CHANGED_DEPENDENCIES = "CHANGED_DEPENDENCIES"
    EFFECT_IN_DOUBT = "EFFECT_IN_DOUBT"
    GRAPH_NOT_DURABLE = "GRAPH_NOT_DURABLE"
    AGENT_NOT_DURABLE = "AGENT_NOT_DURABLE"
    AGENT_BUSY = "AGENT_BUSY"
    SCHEMA_NOT_FOUND = "SCHEMA_NOT_FOUND"
    SCHEMA_CONFLICT = "SCHEMA_CONFLICT"
    STATE_VERSION = "STATE_VERSION"
    STALE_OWNER = "STALE_OWNER"
    INVALID_NAME = "INVALID_NAME"
    INVALID_JSON = "INVALID_JSON"
    INVALID_POINTER = "INVALID_POINTER"
    INVALID_OPERATION = "INVALID_OPERATION"
    INVALID_REQUEST = "INVALID_REQUEST"
    TOO_LARGE = "TOO_LARGE"
    TOO_DEEP = "TOO_DEEP"
    KEY_REUSED = "KEY_REUSED"
    MALFORMED_UPDATE = "MALFORMED_UPDATE"
    FOREIGN_WRITER = "FOREIGN_WRITER"
    TYPE_CLASH = "TYPE_CLASH"
    INVALID_VALUE = "INVALID_VALUE"
    VALUE_LOST = "VALUE_LOST"
    CHANGE_LOST = "CHANGE_LOST"
    AMBIGUOUS_CALL = "AMBIGUOUS_CALL"
    UNCOUNTED_USAGE = "UNCOUNTED_USAGE"
    PAYLOAD_NOT_KEPT = "PAYLOAD_NOT_KEPT"
    SCHEMA_VIOLATION = "SCHEMA_VIOLATION"
    SCHEMA_INCOMPATIBLE = "SCHEMA_INCOMPATIBLE"
    COMPACTED = "COMPACTED"
    DENIED = "DENIED"
    UNAUTHENTICATED = "UNAUTHENTICATED"
    ACCESS_CONFLICT = "ACCESS_CONFLICT"
    STATE_QUOTA = "STATE_QUOTA"
    BRANCH_QUOTA = "BRANCH_QUOTA"
    TEAM_QUOTA = "TEAM_QUOTA"
    COPY_QUOTA = "COPY_QUOTA"
    CONTEXT_QUOTA = "CONTEXT_QUOTA"
    WRITERS_QUOTA = "WRITERS_QUOTA"
    LEASE_QUOTA = "LEASE_QUOTA"
    RUN_QUOTA = "RUN_QUOTA"
    INBOX_QUOTA = "INBOX_QUOTA"
    PERMIT_QUOTA = "PERMIT_QUOTA"
    PAYLOAD_QUOTA = "PAYLOAD_QUOTA"
    SCHEMA_QUOTA = "SCHEMA_QUOTA"
    CONNECTION_QUOTA = "CONNECTION_QUOTA"
    PRESENCE_QUOTA = "PRESENCE_QUOTA"
    INVALID_MEMBERS = "INVALID_MEMBERS"
    FOLDER_REFUSED = "FOLDER_REFUSED"
    NODE_NOT_STARTED = "NODE_NOT_STARTED"
    WRONG_KEY = "WRONG_KEY"
    FORKED = "FORKED"
    OUTSIDE_RUN = "OUTSIDE_RUN"
    NOT_RECORDED = "NOT_RECORDED"
    SECRET_NOT_ALLOWED = "SECRET_NOT_ALLOWED"  # noqa: S105
    SECRET_NOT_FOUND = "SECRET_NOT_FOUND"  # noqa: S105
    SECRET_UNAVAILABLE = "SECRET_UNAVAILABLE"  # noqa: S105
    SUBJECT_ERASED = "SUBJECT_ERASED"
    SUBJECT_KEY_NOT_FOUND = "SUBJECT_KEY_NOT_FOUND"
    SUBJECT_KEYS_REFUSED = "SUBJECT_KEYS_REFUSED"
    SUBJECT_KEYS_UNAVAILABLE = "SUBJECT_KEYS_UNAVAILABLE"
    NO_LEADER = "NO_LEADER"
    BEHIND = "BEHIND"
    MEMBER_CHANGE_PENDING = "MEMBER_CHANGE_PENDING"
    LEARNER_BEHIND = "LEARNER_BEHIND"
    CONTEXT_SEALED = "CONTEXT_SEALED"
    CONTEXT_DAMAGED = "CONTEXT_DAMAGED"
    WORKER_DOWN = "WORKER_DOWN"
    ARCHIVE_FAILED = "ARCHIVE_FAILED"
    UNREACHABLE = "UNREACHABLE"
    STOPPING = "STOPPING"
    OVERLOADED = "OVERLOADED"
    DISK_FULL = "DISK_FULL"
    AUDIT_FAILED = "AUDIT_FAILED"
    UNDECIDED = "UNDECIDED"
    CORRUPT = "CORRUPT"
    INTERNAL = "INTERNAL"


class TallystickError(Exception):
    """Base class of all errors.

    Attributes:
        reason: code for programs to match.
        metadata: details by name, all of them strings, e.g. `{"head_seq": "17"}` with `SEQ_CONFLICT`.
        advice: what to do next; empty if the message says it all.

    Args:
        advice: what helps in this situation, or "" for no advice. None means the general advice of the reason.
    """

    default_reason: ClassVar[Reason] = Reason.INTERNAL
    _advice: str | None = None

    def __init__(
        self,
        message: str,
        *,
        reason: Reason | None = None,
        metadata: Mapping[str, str] | None = None,
        advice: str | None = None,
    ) -> None:
        super().__init__(message)
        self.reason: Reason = reason or self.default_reason
        self.metadata: dict[str, str] = dict(metadata or {})
        self._advice = advice
        self.__notes__ = [self.advice] if self.advice else []  # a traceback shows it below the message

    @property
    def message(self) -> str:
        """Description of the error, for people. It may change between versions."""
        return str(self.args[0])

    @property
    def advice(self) -> str:
        """What to do next; empty if the message says it all. It may change between versions."""
        if self._advice is not None:
            return self._advice
        return _advice_by_details(self.reason, self.metadata) or REASONS[self.reason].advice

    def __str__(self) -> str:
        return f"{self.message} [{self.reason}]"


class Refused(TallystickError):
    """The request was refused and changed nothing. Retried unchanged, it will be refused again."""

    default_reason = Reason.INVALID_REQUEST


class NotFound(Refused):
    """The agent, branch, checkpoint, seq, time, context, version or payload does not exist."""

    default_reason = Reason.AGENT_NOT_FOUND


class AlreadyExists(Refused):
    """Another object already has this name."""

    default_reason = Reason.CHECKPOINT_EXISTS


class Conflict(Refused):
    """A concurrent write came first, e.g. the log no longer ends at `expected_seq` but at `metadata["head_seq"]`."""

    default_reason = Reason.SEQ_CONFLICT


class StaleOwner(Refused):
    """The write has an outdated lease epoch: another client took over, or the lease ended."""

    default_reason = Reason.STALE_OWNER


class Invalid(Refused):
    """The request breaks a rule or a limit; `metadata` names the field and the limit."""

    default_reason = Reason.INVALID_REQUEST


class Compacted(Refused):
    """The requested history was removed by retention, or the cluster was restored or created again.

    Of a watch, `metadata["oldest"]` is the oldest position that is left; of a log, `metadata["oldest_seq"]` is the
    oldest seq that can be read. After a restore, `metadata["seen"]` is the requested revision, which does not exist,
    and `metadata["newest"]` is the newest one.
    """

    default_reason = Reason.COMPACTED


class Denied(Refused):
    """The caller does not have permission."""

    default_reason = Reason.DENIED


class QuotaExceeded(Refused):
    """The request would exceed a limit of the agent or namespace."""

    default_reason = Reason.STATE_QUOTA


class Unavailable(TallystickError):
    """The request was not applied. Retry, on this or another node."""

    default_reason = Reason.UNREACHABLE


class NoLeader(Unavailable):
    """The cluster has no leader at the moment, so it cannot accept writes."""

    default_reason = Reason.NO_LEADER


class Overloaded(Unavailable):
    """The node has too many requests, or its disk is full."""

    default_reason = Reason.OVERLOADED


class Undecided(TallystickError):
    """The outcome of a write is unknown. Retry with the same idempotency key: the write is applied at most once."""

    default_reason = Reason.UNDECIDED


class Corrupt(TallystickError):
    """Stored data is damaged, or replicas differ. The node stops; its log names the place."""

    default_reason = Reason.CORRUPT


class StatusCode(enum.IntEnum):
    """gRPC's status codes, by number, so that this module does not import gRPC."""

    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


@dataclass(frozen=True, slots=True)
class ErrorRule:
    """An entry of `REASONS`: the exception class of a reason, its gRPC status, and advice for the caller."""

    error: type[TallystickError]
    status: StatusCode
    advice: str


_CHECK = "Check the name; `tallystick agent list` lists the agents."
_NONE = ""  # the messages of this reason say what is wrong and what is allowed

REASONS: Final[Mapping[Reason, ErrorRule]] = {
    Reason.AGENT_NOT_FOUND: ErrorRule(NotFound, StatusCode.NOT_FOUND, _CHECK),
    Reason.BRANCH_NOT_FOUND: ErrorRule(
        NotFound, StatusCode.NOT_FOUND, "Check the name; `tallystick agent branches` lists the branches."
    ),
    Reason.PATH_NOT_FOUND: ErrorRule(NotFound, StatusCode.NOT_FOUND, "Check the path, or read the whole state."),
    Reason.CHECKPOINT_NOT_FOUND: ErrorRule(
        NotFound, StatusCode.NOT_FOUND, "Check the name; `tallystick agent checkpoints` lists the checkpoints."
    ),
    Reason.SEQ_NOT_FOUND: ErrorRule(NotFound, StatusCode.NOT_FOUND, "Read the newest state; it has the last seq."),
    Reason.TIME_NOT_FOUND: ErrorRule(
        NotFound, StatusCode.NOT_FOUND, "Use a later time: the agent's log starts after this one."
    ),
    Reason.CHECKPOINT_EXISTS: ErrorRule(
        AlreadyExists,
        StatusCode.ALREADY_EXISTS,
        "Choose another name, or pass `exist_ok=True` to keep the existing checkpoint.",
    ),
    Reason.TEAM_CHECKPOINT_NOT_FOUND: ErrorRule(
        NotFound, StatusCode.NOT_FOUND, "Check the name; `tallystick team list` lists the team checkpoints."
    ),
    Reason.TEAM_CHECKPOINT_EXISTS: ErrorRule(
        AlreadyExists, StatusCode.ALREADY_EXISTS, "Choose another name: team checkpoints cannot be changed."
    ),
    Reason.AGENT_EXISTS: ErrorRule(
        AlreadyExists, StatusCode.ALREADY_EXISTS, "Choose another name, or delete that agent first."
    ),
    Reason.BRANCH_EXISTS: ErrorRule(
        AlreadyExists,
        StatusCode.ALREADY_EXISTS,
        "Choose another name, or pass `exist_ok=True` to use the existing branch.",
    ),
    Reason.MEMBER_NOT_FOUND: ErrorRule(
        NotFound, StatusCode.NOT_FOUND, "Check the node id; `tallystick member list` lists the members."
    ),
    Reason.MEMBER_EXISTS: ErrorRule(
        AlreadyExists, StatusCode.ALREADY_EXISTS, "Remove the member with this node id first, or choose another id."
    ),
    Reason.CONTEXT_NOT_FOUND: ErrorRule(
        NotFound, StatusCode.NOT_FOUND, "Check the name; `tallystick context list` lists the contexts."
    ),
    Reason.VERSION_NOT_FOUND: ErrorRule(
        NotFound, StatusCode.NOT_FOUND, "Check the name; `tallystick context versions` lists the versions."
    ),
    Reason.CONTEXT_EXISTS: ErrorRule(
        AlreadyExists, StatusCode.ALREADY_EXISTS, "Open the existing context, or choose another name."
    ),
    Reason.VERSION_EXISTS: ErrorRule(
        AlreadyExists, StatusCode.ALREADY_EXISTS, "Choose another name: versions cannot be changed."
    ),
    Reason.SEQ_CONFLICT: ErrorRule(
        Conflict, StatusCode.ABORTED, "Another client wrote first: read the state again, and retry with its seq."
    ),
    Reason.MERGE_CONFLICT: ErrorRule(
        Conflict,
        StatusCode.ABORTED,
        "Both sides changed the same values: retry with `ours`, `theirs` or a function that resolves them.",
    ),
    Reason.EPOCH_CONFLICT: ErrorRule(
        Conflict, StatusCode.ABORTED, "The context was compacted: open it again, or retry with its current epoch."
    ),
    Reason.BRANCH_IN_USE: ErrorRule(
        Conflict,
        StatusCode.ABORTED,
        "First delete the branches that start from this one; `tallystick agent branches` lists them.",
    ),
    Reason.WRITER_IN_USE: ErrorRule(
        Conflict, StatusCode.ABORTED, "Give each replica or outbox a file of its own, or close the other one first."
    ),
    Reason.TASK_CLAIMED: ErrorRule(
        Conflict, StatusCode.ABORTED, "Choose another task, or wait until the claim on this one ends."
    ),
    Reason.LEASE_HELD: ErrorRule(
        Conflict, StatusCode.ABORTED, "Wait until the lease ends, or leave the agent to its current holder."
    ),
    Reason.LEASE_DONE: ErrorRule(
        Conflict, StatusCode.ABORTED, "Nothing is left to do: the last holder of the lease released it as done."
    ),
    Reason.PAYLOAD_NOT_FOUND: ErrorRule(
        NotFound,
        StatusCode.NOT_FOUND,
        "Upload the payload first: it was never uploaded, or was deleted because no log referred to it.",
    ),
    Reason.CHUNK_MISSING: ErrorRule(
        Conflict, StatusCode.ABORTED, "Ask which chunks are missing, upload them, and register the payload again."
    ),
    Reason.STALE_OWNER: ErrorRule(
        StaleOwner,
        StatusCode.FAILED_PRECONDITION,
        "Stop writing: another client took over, or the lease ended. Acquire the lease and "
        "rehydrate before you continue.",
    ),
    Reason.STEP_NOT_FOUND: ErrorRule(
        NotFound, StatusCode.NOT_FOUND, "Begin the step first; `tallystick agent steps` lists the steps."
    ),
    Reason.STEP_CONFLICT: ErrorRule(
        Conflict,
        StatusCode.ABORTED,
        "Read the step again; `tallystick agent steps` shows its current attempt and status.",
    ),
    Reason.STEP_AMBIGUOUS: ErrorRule(
        Conflict,
        StatusCode.ABORTED,
        "Find out whether the side effect happened, then complete the step, fail it or begin it "
        "again; see `on_ambiguous`.",
    ),
    Reason.STEP_FAILED: ErrorRule(
        Conflict, StatusCode.ABORTED, "Begin the step again and name the attempt that failed; see `on_failed`."
    ),
    Reason.TURN_CONFLICT: ErrorRule(Conflict, StatusCode.ABORTED, "Continue the open turn, or abandon it."),
    Reason.QUESTION_NOT_FOUND: ErrorRule(
        NotFound, StatusCode.NOT_FOUND, "Check the id; `tallystick questions` lists the open questions."
    ),
    Reason.QUESTION_EXISTS: ErrorRule(
        AlreadyExists, StatusCode.ALREADY_EXISTS, "Choose another id, or withdraw the other question."
    ),
    Reason.RUN_NOT_FOUND: ErrorRule(
        NotFound, StatusCode.NOT_FOUND, "Check the agent and the id; `tallystick run list` lists the runs."
    ),
    Reason.SCHEDULE_NOT_FOUND: ErrorRule(
        NotFound, StatusCode.NOT_FOUND, "Check the agent and the name; `tallystick schedule list` lists the schedules."
    ),
    Reason.RUN_CONFLICT: ErrorRule(
        Conflict, StatusCode.ABORTED, "Read the status of the run; `tallystick run show` prints it."
    ),
    Reason.RUN_SHARED: ErrorRule(
        Conflict, StatusCode.ABORTED, "Use `start` for a run of your own, or wait for the one that is open."
    ),
    Reason.RUN_OUTDATED: ErrorRule(
        Conflict, StatusCode.ABORTED, "Use `start` for a new run, or `retry` the failed one."
    ),
    Reason.RUN_CIRCLE: ErrorRule(
        Conflict, StatusCode.ABORTED, "Start the other run on another agent, or return without waiting for its result."
    ),
    Reason.SHARED_THREAD: ErrorRule(
        Invalid,
        StatusCode.INVALID_ARGUMENT,
        "Pass a new `thread_id` for each item, or a fixed one if the turns are one conversation.",
    ),
    Reason.CHANGED_DEPENDENCIES: ErrorRule(
        Invalid,
        StatusCode.INVALID_ARGUMENT,
        "Return the data, or write it to the agent's state. An attribute with `cache` in its name may change.",
    ),
    Reason.EFFECT_IN_DOUBT: ErrorRule(Invalid, StatusCode.INVALID_ARGUMENT, _NONE),
    Reason.GRAPH_NOT_DURABLE: ErrorRule(Invalid, StatusCode.INVALID_ARGUMENT, _NONE),
    Reason.AGENT_NOT_DURABLE: ErrorRule(Invalid, StatusCode.INVALID_ARGUMENT, _NONE),
    Reason.AGENT_BUSY: ErrorRule(
        Conflict, StatusCode.ABORTED, "Wait for that run, or start this one with another `if_busy`."
    ),
    Reason.QUESTION_NEEDS_TAG: ErrorRule(
        Conflict, StatusCode.ABORTED, "List the questions, read this one, and pass its tag as `tag` or `--tag`."
    ),
    Reason.QUESTION_ANSWERED: ErrorRule(
        Conflict, StatusCode.ABORTED, "Do not retry: each question is answered once, and the first answer counts."
    ),
    Reason.SCHEMA_NOT_FOUND: ErrorRule(
        NotFound, StatusCode.NOT_FOUND, "Check subject and version; `tallystick schema list` lists the schemas."
    ),
    Reason.SCHEMA_CONFLICT: ErrorRule(
        Conflict, StatusCode.ABORTED, "Read the version that was registered meanwhile, and register the next one."
    ),
    Reason.STATE_VERSION: ErrorRule(
        Conflict,
        StatusCode.ABORTED,
        "Upgrade this program: the state has a newer schema version than it can write. Reading still works.",
    ),
    Reason.INVALID_NAME: ErrorRule(
        Invalid,
        StatusCode.INVALID_ARGUMENT,
        "In Python, `tallystick.quote(text)` makes a valid name of any text.",
    ),
    Reason.INVALID_JSON: ErrorRule(
        Invalid,
        StatusCode.INVALID_ARGUMENT,
        "Use only objects with text keys, lists, text, finite numbers, integers of 64 bits, booleans and null.",
    ),
    Reason.INVALID_POINTER: ErrorRule(
        Invalid,
        StatusCode.INVALID_ARGUMENT,
        "Write a path such as `/messages/0`. Within a key, write `~1` for `/` and `~0` for `~`.",
    ),
    Reason.INVALID_OPERATION: ErrorRule(
        Invalid, StatusCode.INVALID_ARGUMENT, "Read the state again: the operation does not fit it."
    ),
    Reason.INVALID_REQUEST: ErrorRule(Invalid, StatusCode.INVALID_ARGUMENT, _NONE),
    Reason.TOO_LARGE: ErrorRule(
        Invalid, StatusCode.INVALID_ARGUMENT, "Send less in one request, or store the value as a payload."
    ),
    Reason.TOO_DEEP: ErrorRule(
        Invalid, StatusCode.INVALID_ARGUMENT, "Flatten the value, or store its deep part as text."
    ),
    Reason.KEY_REUSED: ErrorRule(Invalid, StatusCode.INVALID_ARGUMENT, "Use a new idempotency key for a new request."),
    Reason.MALFORMED_UPDATE: ErrorRule(
        Invalid, StatusCode.INVALID_ARGUMENT, "Discard this update: it is not a valid Yjs update (v1)."
    ),
    Reason.FOREIGN_WRITER: ErrorRule(
        Invalid, StatusCode.INVALID_ARGUMENT, "Write with your own writer ids; `AllocateWriters` assigns them."
    ),
    Reason.TYPE_CLASH: ErrorRule(
        Invalid,
        StatusCode.INVALID_ARGUMENT,
        "Use the existing type of this root, or choose another name for the new one.",
    ),
    Reason.INVALID_VALUE: ErrorRule(Invalid, StatusCode.INVALID_ARGUMENT, _NONE),
    Reason.VALUE_LOST: ErrorRule(Invalid, StatusCode.INVALID_ARGUMENT, _NONE),
    Reason.CHANGE_LOST: ErrorRule(Invalid, StatusCode.INVALID_ARGUMENT, _NONE),
    Reason.AMBIGUOUS_CALL: ErrorRule(Invalid, StatusCode.INVALID_ARGUMENT, _NONE),
    Reason.UNCOUNTED_USAGE: ErrorRule(Invalid, StatusCode.INVALID_ARGUMENT, _NONE),
    Reason.PAYLOAD_NOT_KEPT: ErrorRule(
        Invalid,
        StatusCode.INVALID_ARGUMENT,
        "Write the reference to the state of an agent, which keeps the payload, and share that agent's name.",
    ),
    Reason.SCHEMA_VIOLATION: ErrorRule(
        Invalid,
        StatusCode.INVALID_ARGUMENT,
        "Change the value so that it fits the schema, which `tallystick schema show` prints.",
    ),
    Reason.SCHEMA_INCOMPATIBLE: ErrorRule(
        Invalid,
        StatusCode.INVALID_ARGUMENT,
        "Accept everything that the previous version accepts, or register with compatibility `none` and migrate.",
    ),
    Reason.COMPACTED: ErrorRule(
        Compacted,
        StatusCode.OUT_OF_RANGE,
        "Choose a later point of the history. For a watch: rehydrate, and watch from the returned revision.",
    ),
    Reason.DENIED: ErrorRule(
        Denied,
        StatusCode.PERMISSION_DENIED,
        "Ask an administrator of the cluster for the missing right; `tallystick access whoami` shows your identity.",
    ),
    Reason.UNAUTHENTICATED: ErrorRule(
        Denied,
        StatusCode.UNAUTHENTICATED,
        "Use a valid token, or a client certificate signed by this cluster's CA, of a name that is not blocked.",
    ),
    Reason.ACCESS_CONFLICT: ErrorRule(
        Conflict, StatusCode.ABORTED, "Another client changed the access rules: read them again, and repeat the change."
    ),
    Reason.STATE_QUOTA: ErrorRule(
        QuotaExceeded, StatusCode.RESOURCE_EXHAUSTED, "Delete values from the state, or split it over several agents."
    ),
    Reason.BRANCH_QUOTA: ErrorRule(
        QuotaExceeded,
        StatusCode.RESOURCE_EXHAUSTED,
        "Delete branches that are no longer needed, or fork fewer agents.",
    ),
    Reason.TEAM_QUOTA: ErrorRule(QuotaExceeded, StatusCode.RESOURCE_EXHAUSTED, "Use fewer agents in one request."),
    Reason.COPY_QUOTA: ErrorRule(
        QuotaExceeded, StatusCode.RESOURCE_EXHAUSTED, "Compact the agent's log first, or create a branch instead."
    ),
    Reason.CONTEXT_QUOTA: ErrorRule(
        QuotaExceeded, StatusCode.RESOURCE_EXHAUSTED, "Delete content and compact the context, or split it."
    ),
    Reason.WRITERS_QUOTA: ErrorRule(
        QuotaExceeded, StatusCode.RESOURCE_EXHAUSTED, "Compact the context: the new epoch starts without writer ids."
    ),
    Reason.RUN_QUOTA: ErrorRule(
        QuotaExceeded, StatusCode.RESOURCE_EXHAUSTED, "Spread the work over more runs or more agents."
    ),
    Reason.PERMIT_QUOTA: ErrorRule(
        QuotaExceeded, StatusCode.RESOURCE_EXHAUSTED, "Start fewer runs at a time, or use fewer keys, and then retry."
    ),
    Reason.INBOX_QUOTA: ErrorRule(
        QuotaExceeded, StatusCode.RESOURCE_EXHAUSTED, "Send again once a run of the agent has received some messages."
    ),
    Reason.LEASE_QUOTA: ErrorRule(
        QuotaExceeded, StatusCode.RESOURCE_EXHAUSTED, "Release leases that are not needed, or wait until some expire."
    ),
    Reason.PAYLOAD_QUOTA: ErrorRule(
        QuotaExceeded,
        StatusCode.RESOURCE_EXHAUSTED,
        "Delete the references to payloads that are not needed, so that they are collected; split "
        "a payload that is too large.",
    ),
    Reason.SCHEMA_QUOTA: ErrorRule(
        QuotaExceeded, StatusCode.RESOURCE_EXHAUSTED, "Use the registered schemas: schemas cannot be removed."
    ),
    Reason.CONNECTION_QUOTA: ErrorRule(
        QuotaExceeded, StatusCode.RESOURCE_EXHAUSTED, "Close unused contexts of this connection."
    ),
    Reason.PRESENCE_QUOTA: ErrorRule(
        QuotaExceeded, StatusCode.RESOURCE_EXHAUSTED, "Publish less presence data; store content in the context."
    ),
    Reason.INVALID_MEMBERS: ErrorRule(
        Invalid, StatusCode.INVALID_ARGUMENT, "Add and promote another node first: the cluster would have no voters."
    ),
    Reason.FOLDER_REFUSED: ErrorRule(Invalid, StatusCode.INVALID_ARGUMENT, _NONE),
    Reason.WRONG_KEY: ErrorRule(
        Denied, StatusCode.PERMISSION_DENIED, "Give the store's key as `store_key` or `TALLYSTICK_STORE_KEY`."
    ),
    Reason.FORKED: ErrorRule(
        Refused,
        StatusCode.FAILED_PRECONDITION,
        "If the process must be forked, fork it before the first call of a client.",
    ),
    Reason.OUTSIDE_RUN: ErrorRule(
        Invalid,
        StatusCode.INVALID_ARGUMENT,
        "Call the step in a workflow or in the function of `agent.run`. For threads, use `agent.executor()` or "
        "`asyncio.to_thread`. To store nothing, call the step's attribute `plain`.",
    ),
    Reason.NOT_RECORDED: ErrorRule(Invalid, StatusCode.INVALID_ARGUMENT, _NONE),
    Reason.SECRET_NOT_ALLOWED: ErrorRule(
        Denied,
        StatusCode.PERMISSION_DENIED,
        "If the program should read this secret, allow it in `connect(secrets=...)` and in the service that keeps it.",
    ),
    Reason.SECRET_NOT_FOUND: ErrorRule(NotFound, StatusCode.NOT_FOUND, "Check the reference, or create the secret."),
    Reason.SECRET_UNAVAILABLE: ErrorRule(
        Unavailable, StatusCode.UNAVAILABLE, "Retry once the service that keeps the secret answers."
    ),
    Reason.SUBJECT_ERASED: ErrorRule(
        NotFound, StatusCode.NOT_FOUND, "Do not retry: the key is destroyed. `mark_erased=True` reads the other values."
    ),
    Reason.SUBJECT_KEY_NOT_FOUND: ErrorRule(
        NotFound, StatusCode.NOT_FOUND, "Check the name of the subject, and that this store has its key."
    ),
    Reason.SUBJECT_KEYS_REFUSED: ErrorRule(
        Denied, StatusCode.PERMISSION_DENIED, "Check the token, its policy and the CA of the store for keys."
    ),
    Reason.SUBJECT_KEYS_UNAVAILABLE: ErrorRule(
        Unavailable, StatusCode.UNAVAILABLE, "Retry once the store for keys works again."
    ),
    Reason.NODE_NOT_STARTED: ErrorRule(
        Unavailable, StatusCode.UNAVAILABLE, "If the folder has a `node.log`, its last lines may say more."
    ),
    Reason.NO_LEADER: ErrorRule(
        NoLeader, StatusCode.UNAVAILABLE, "Retry once a majority of the nodes is connected; see `tallystick status`."
    ),
    Reason.BEHIND: ErrorRule(
        Unavailable,
        StatusCode.UNAVAILABLE,
        "`tallystick status` shows which nodes are behind, down, or of an older version.",
    ),
    Reason.MEMBER_CHANGE_PENDING: ErrorRule(
        Unavailable, StatusCode.UNAVAILABLE, "Retry: another membership change is in progress."
    ),
    Reason.LEARNER_BEHIND: ErrorRule(
        Unavailable,
        StatusCode.UNAVAILABLE,
        "Retry once the learner has caught up; `tallystick member list` shows its lag.",
    ),
    Reason.CONTEXT_SEALED: ErrorRule(
        Unavailable,
        StatusCode.UNAVAILABLE,
        "Retry in a few seconds: the context is read-only until its new epoch starts.",
    ),
    Reason.CONTEXT_DAMAGED: ErrorRule(
        Unavailable,
        StatusCode.UNAVAILABLE,
        "Use another node: this one is downloading an undamaged copy of the document.",
    ),
    Reason.WORKER_DOWN: ErrorRule(
        Unavailable,
        StatusCode.UNAVAILABLE,
        "Retry in a few seconds. If it keeps failing, the node's log says why its document worker ends.",
    ),
    Reason.ARCHIVE_FAILED: ErrorRule(
        Unavailable, StatusCode.UNAVAILABLE, "Repair the archive that the retention policy names, and retry."
    ),
    Reason.UNREACHABLE: ErrorRule(
        Unavailable,
        StatusCode.UNAVAILABLE,
        "Check the endpoints with `tallystick status`, and retry. `tallystick dev` starts a local cluster.",
    ),
    Reason.STOPPING: ErrorRule(Unavailable, StatusCode.UNAVAILABLE, _NONE),
    Reason.OVERLOADED: ErrorRule(
        Overloaded, StatusCode.RESOURCE_EXHAUSTED, "Retry later, or make fewer calls at the same time."
    ),
    Reason.DISK_FULL: ErrorRule(
        Overloaded, StatusCode.RESOURCE_EXHAUSTED, "Free space on that disk. Writes then work again."
    ),
    Reason.AUDIT_FAILED: ErrorRule(
        Unavailable,
        StatusCode.UNAVAILABLE,
        "Use another node: this one serves no calls until it can write its audit log. Its own log has the cause.",
    ),
    Reason.UNDECIDED: ErrorRule(
        Undecided,
        StatusCode.DEADLINE_EXCEEDED,
        "Retry with the same idempotency key if the call takes one, or read the state to see whether the write was "
        "applied.",
    ),
    Reason.CORRUPT: ErrorRule(
        Corrupt,
        StatusCode.DATA_LOSS,
        "Keep a copy of the damaged files. If they are a node's, its log names the file and the offset.",
    ),
    Reason.INTERNAL: ErrorRule(
        TallystickError, StatusCode.INTERNAL, "This is a bug: please report it with the node's log."
    ),
}


def _advice_by_details(reason: Reason, metadata: Mapping[str, str]) -> str:
    """Return the advice for situations that differ in their metadata, or ""."""
    if reason is Reason.STALE_OWNER and metadata.get("asked") == "0":  # a write without a lease
        return (
            "Another client holds the lease of this agent, as a run does. Wait until it ends, or write inside of "
            "`agent.pause()`, which stops a run between two steps."
        )
    if reason is Reason.STALE_OWNER and "task" in metadata:
        return "Stop working on this task, or claim it again."
    if reason is Reason.BEHIND and metadata.get("why") == "unknown":
        return "Check the token. If it was created just now, retry."
    return ""


def sent_metadata(error: TallystickError) -> dict[str, str]:
    """Return the metadata that a node sends for an error: with the advice, if the raising place gave one."""
    advice = error._advice  # noqa: SLF001
    return error.metadata if advice is None else {**error.metadata, _ADVICE_KEY: advice}


def error_for(reason: str, message: str, metadata: Mapping[str, str] | None = None) -> TallystickError:
    """Return the exception for a reason code; for an unknown code, the base class.

    Example:
        >>> error_for("SEQ_CONFLICT", "log ends at 4", {"head_seq": "4"})
        Conflict('log ends at 4')
    """
    details = dict(metadata or {})
    advice = details.pop(_ADVICE_KEY, None)
    try:
        known = Reason(reason)
    except ValueError:
        advice = "Upgrade this client: the node is of a newer version." if advice is None else advice
        return TallystickError(message, metadata={**details, "unknown_reason": reason}, advice=advice)
    return REASONS[known].error(message, reason=known, metadata=details, advice=advice)
