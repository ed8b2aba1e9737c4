"""The parts of a tool: its arguments, its description for the host, and what all calls share."""

from __future__ import annotations

import inspect
import re
import typing
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Annotated, Any, Final, TypeAlias

from mcp import types
from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field, WithJsonSchema

from tallystick._client import Client
from tallystick._model.cursor import Cursor
from tallystick._model.log import MAIN
from tallystick.agents.agent import Agent

Record: TypeAlias = dict[str, Any]
"""A result, or a part of one: plain JSON, in which bytes are marked strings."""

_LARGEST: Final = 2**53 - 1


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
Limit: TypeAlias = Annotated[int, Field(ge=1, le=500, description="Most items to return.")]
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
Value: TypeAlias = Annotated[  # without types in the schema, models tend to send JSON text in a string
    Any, WithJsonSchema({"type": ["object", "array", "string", "number", "boolean", "null"], "items": {}})
]
"""Any JSON value. OpenAI's API refuses a request with a schema that allows arrays and has no `items`."""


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
    """

    run: Callable[[Service, Any], Awaitable[Record]]
    writes: bool = False
    destroys: bool = False
    is_idempotent: bool = True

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
