"""The parts of a tool: its arguments, its description for the host, and what all calls share."""

from __future__ import annotations

import inspect
import re
import typing
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Annotated, Any, Final, Literal, TypeAlias

from mcp import types
from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field, ValidationError, WithJsonSchema

from tallystick._client import Client
from tallystick._model.cursor import Cursor
from tallystick._model.log import MAIN
from tallystick.agents.agent import Agent
from tallystick.errors import Reason, TallystickError, Unavailable, Undecided

Record: TypeAlias = dict[str, Any]
"""A result, or a part of one: plain JSON, in which bytes are marked strings."""

_LARGEST: Final = 2**53 - 1

Limit: TypeAlias = Annotated[int, Field(ge=1, le=500, description="Most items to return.")]

Value: TypeAlias = Annotated[  # without types in the schema, models tend to send JSON text in a string
    Any, WithJsonSchema({"type": ["object", "array", "string", "number", "boolean", "null"], "items": {}})
]
"""Any JSON value. OpenAI's API refuses a request with a schema that allows arrays and has no `items`."""

_MESSAGE_CHARS: Final = 400
_PROBLEMS: Final = 5
_DETAILS: Final = ("head_seq", "oldest_seq", "seq", "limit")
"""Metadata that a model can use. All are numbers."""

_ADVICE: Final[Mapping[Reason, str]] = {
    Reason.AGENT_NOT_FOUND: "Check the name with list_agents.",
    Reason.BRANCH_NOT_FOUND: "Check the name with list_branches.",
    Reason.CHECKPOINT_NOT_FOUND: "Check the name with list_checkpoints.",
    Reason.CONTEXT_NOT_FOUND: "Check the name with list_contexts.",
    Reason.QUESTION_NOT_FOUND: "Check the id with list_questions. The question may have been answered or withdrawn.",
    Reason.RUN_NOT_FOUND: "Check the agent and the id with list_runs. Retention may have removed the run.",
    Reason.RUN_CONFLICT: "Nothing was changed. Call read_run to see the status of the run.",
    Reason.PATH_NOT_FOUND: "Read a shorter path to see which keys or items there are.",
    Reason.SEQ_NOT_FOUND: "Call read_state without a seq: it returns the newest one.",
    Reason.SEQ_CONFLICT: "Nothing was written: the log has changed. Call read_state, check that your change is still "
    "right and not yet made, and send it with the new seq as expected_seq.",
    Reason.CHECKPOINT_EXISTS: "Choose another name; list_checkpoints shows where this one is.",
    Reason.BRANCH_EXISTS: "Choose another name, or use the existing branch.",
    Reason.STALE_OWNER: "Nothing was written: a running program holds the agent's lease. Try again after it has ended, "
    "or fork a branch and write there.",
    Reason.COMPACTED: "This part of the history was removed. Use oldest_seq or a later one.",
    Reason.INVALID_REQUEST: "Nothing was written. Call the tool again with corrected arguments.",
    Reason.INVALID_VALUE: "Nothing was written. Call the tool again with a corrected value.",
    Reason.FOLDER_REFUSED: "Report this to the user: the server cannot use its folder.",
    Reason.TOO_LARGE: "Send less in one call.",
    Reason.SCHEMA_VIOLATION: "Nothing was written. Correct the value so that it fits the schema.",
    Reason.INVALID_NAME: "Correct the name. Those of agents, branches, checkpoints and contexts have up to 200 "
    "letters, digits and ._:/@- and begin with a letter or digit.",
}
_UNAVAILABLE: Final = "This call changed nothing. Try again; if it keeps failing, report to the user that it does."
_WITH_KEY: Final = "Repeat the call with the same arguments and those of `retry`: it is then applied at most once."


def _not_boolean(value: object) -> object:
    """Refuse `true`, which Pydantic takes for 1. It also takes "1", as some models send it."""
    if isinstance(value, bool):
        raise ValueError("must be a number")  # noqa: TRY004 - Pydantic reports only this class
    return value


def _pointer(path: str) -> str:
    if path[:1] not in ("", "/") or re.search("~(?![01])", path):
        raise ValueError("must be a JSON Pointer, such as /messages/0")
    return path


Number: TypeAlias = Annotated[int, Field(ge=0, le=_LARGEST), BeforeValidator(_not_boolean)]

Offset: TypeAlias = Annotated[
    Number, Field(description="First item, key or character to return of a large value. Counts from 0.")
]
Pointer: TypeAlias = Annotated[
    str,
    Field(
        description='JSON Pointer, such as /messages/0; "" is the whole value. In a key, write ~1 for / and ~0 for ~.'
    ),
    AfterValidator(_pointer),
]


class Arguments(BaseModel):
    """Arguments of a tool. An unknown one is refused, since a misspelled condition must not be dropped."""

    model_config = ConfigDict(extra="forbid", frozen=True)


class OfAgent(Arguments):
    agent: str = Field(description="Name of the agent.")
    branch: str = MAIN


@dataclass(frozen=True, slots=True)
class Service:
    """The client and settings of a server.

    Attributes:
        chars: the size of a result's content as JSON text, without its other members.
        cursors: the last edits of this server, by context, oldest first: later calls must see them at any node.
    """

    client: Client
    chars: int
    cursors: dict[str, Cursor] = field(default_factory=dict)

    def agent(self, of: OfAgent) -> Agent:
        """Return the agent that the arguments name."""
        return self.client.agent(of.agent, branch=of.branch)


@dataclass(frozen=True, slots=True)
class Tool:
    """A function of a `Service` and of `Arguments`. Its name and docstring are those that the model sees.

    Attributes:
        destroys: it can replace or remove what is stored.
        is_idempotent: a second call with the same arguments changes nothing.
        flag: the flag of the server that it needs if it writes.
    """

    run: Callable[[Service, Any], Awaitable[Record]]
    writes: bool = False
    destroys: bool = False
    is_idempotent: bool = True
    flag: Literal["write", "answer", "operate"] = "write"

    @property
    def name(self) -> str:
        """The tool's name."""
        return self.run.__name__

    @property
    def arguments(self) -> type[Arguments]:
        """The class of its arguments."""
        found: type[Arguments] = typing.get_type_hints(self.run)["given"]
        return found

    def listed(self) -> types.Tool:
        """Return the entry of `tools/list`."""
        schema = self.arguments.model_json_schema()
        return types.Tool(
            name=self.name,
            title=self.name.replace("_", " ").capitalize(),
            description=inspect.getdoc(self.run),
            input_schema=_flat(schema, schema.pop("$defs", {})),
            annotations=types.ToolAnnotations(
                read_only_hint=not self.writes,
                destructive_hint=self.destroys,
                idempotent_hint=self.is_idempotent,
                open_world_hint=False,
            ),
        )


def _flat(schema: Record, definitions: Record) -> Record:
    """Return a schema without references, which some hosts do not follow, and without titles, which cost tokens."""
    if "$ref" in schema:
        return _flat(definitions[schema["$ref"].rpartition("/")[2]], definitions)
    flat = {key: value for key, value in schema.items() if key != "title"}
    if "properties" in flat:
        flat["properties"] = {name: _flat(each, definitions) for name, each in flat["properties"].items()}
    if "items" in flat:
        flat["items"] = _flat(flat["items"], definitions)
    return flat


# Errors as a model gets them: what happened, and what to do with the tools that it has.


class ToolError(Exception):
    """An error with advice, or arguments for a retry, of its own."""

    def __init__(self, error: TallystickError, advice: str, retry: Record | None = None) -> None:
        super().__init__(error.message)
        self.record = error_record(error) | {"advice": advice} | ({"retry": retry} if retry else {})


@contextmanager
def retried_with(key: str) -> Iterator[None]:
    """Give the model the idempotency key of a write whose attempts have all failed.

    Also after `Unavailable`: the model may be repeating a call whose outcome is unknown.
    """
    try:
        yield
    except (Undecided, Unavailable) as error:
        outcome = "The write may have been applied." if isinstance(error, Undecided) else "No node took the write."
        raise ToolError(error, f"{outcome} {_WITH_KEY}", {"idempotency_key": key}) from error


def error_record(error: TallystickError) -> Record:
    """Return the result for an error."""
    advice = _UNAVAILABLE if isinstance(error, Unavailable) else _ADVICE.get(error.reason, error.advice)
    details = {name: int(text) for name in _DETAILS if (text := error.metadata.get(name, "")).isdecimal()}
    return {"error": str(error.reason), "message": _cut(error.message), **details, "advice": advice}


def arguments_record(error: ValidationError) -> Record:
    """Return the result for arguments that do not fit the tool's schema."""
    problems = [f"{'.'.join(map(str, each['loc'])) or 'arguments'}: {each['msg']}" for each in error.errors()]
    return {
        "error": str(Reason.INVALID_REQUEST),
        "message": _cut("; ".join(problems[:_PROBLEMS])),
        "advice": "Correct the arguments as the tool's schema describes them.",
    }


def _cut(message: str) -> str:
    return message if len(message) <= _MESSAGE_CHARS else message[:_MESSAGE_CHARS] + "..."
