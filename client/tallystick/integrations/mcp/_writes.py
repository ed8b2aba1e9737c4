"""Tools that write to agents. Each write has an idempotency key, which the model gets if the outcome is unknown."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final, Literal, Self

from pydantic import Field, model_validator

from tallystick import ops
from tallystick._client import Client
from tallystick._client_state.calls import calls_of
from tallystick._model.binary import from_stored, to_stored
from tallystick._model.log import Appended, Consistency, Mutation, Operation, Snapshot
from tallystick.agents.agent import Agent
from tallystick.errors import Conflict, Invalid, Reason
from tallystick.integrations.mcp._pages import shortened
from tallystick.integrations.mcp._tool import (
    Arguments,
    Number,
    OfAgent,
    Pointer,
    Record,
    Service,
    Tool,
    ToolError,
    Value,
    error_record,
    retried_with,
)

_RESERVED: Final = "tallystick."
"""Begins the names of agents that hold questions, whose answers must be checked."""


class Write(OfAgent):
    idempotency_key: str | None = Field(
        default=None, description="Only to repeat a call whose error had it in `retry`."
    )

    @model_validator(mode="after")
    def _check_agent(self) -> Self:
        if self.agent.startswith(_RESERVED):
            raise ValueError(f"names that begin with {_RESERVED!r} are reserved")
        return self

    def key(self, client: Client) -> str:
        """Return the given key, or a new one."""
        return self.idempotency_key or client.runtime.new_key()


class Change(Arguments):
    op: Literal["set", "add", "delete", "merge", "append", "insert", "increment", "replace", "trim"] = Field(
        description="set: creates missing parents. add: set, unless the path has a value. merge: a JSON Merge Patch. "
        "append: to a list. insert: before the list index that ends the path. increment: by a number. "
        'replace: the whole state, with the path "". trim: keep only this many of the last items of a list.'
    )
    path: Pointer
    value: Value = Field(default=None, description="For all but delete.")

    @model_validator(mode="after")
    def _check(self) -> Self:
        if self.op == "delete" and self.value is not None:
            raise ValueError("delete takes no value")
        if self.op != "delete" and "value" not in self.model_fields_set:
            raise ValueError(f"{self.op} needs a value")
        if self.op == "replace" and self.path:
            raise ValueError("replace takes the whole state; use set for a part")
        return self

    def operation(self) -> Operation:
        """Return the change as the client takes it."""
        if self.op == "delete":
            return ops.delete(self.path)
        if self.op == "replace":
            return ops.replace(from_stored(self.value))
        made: Operation = getattr(ops, self.op)(self.path, from_stored(self.value))
        return made


class Append(Write):
    operations: list[Change] = Field(min_length=1)
    expected_seq: Number | None = Field(
        default=None,
        description="Refuse unless the log still ends at this seq; 0: unless the agent is new. "
        "Give the seq of read_state whenever the change depends on what you read.",
    )
    cause: str = Field(default="", description="The reason, for the log.")


async def append(service: Service, given: Append) -> Record:
    """Change an agent's state: the operations are applied in order, all or none. The first append creates the agent."""
    operations, key = [each.operation() for each in given.operations], given.key(service.client)
    with retried_with(key):
        done = await service.agent(given).append(
            *operations, cause=given.cause, expected_seq=given.expected_seq, idempotency_key=key
        )
    return {"seq": done.seq}


class CreateCheckpoint(Write):
    name: str = Field(description="Name of the new checkpoint.")
    metadata: dict[str, Any] | None = None
    expected_seq: Number | None = Field(default=None, description="Refuse unless the log still ends at this seq.")


async def create_checkpoint(service: Service, given: CreateCheckpoint) -> Record:
    """Name the current end of an agent's log, to read, compare or fork that state later."""
    key = given.key(service.client)
    with retried_with(key):
        made = await service.agent(given).checkpoint(
            given.name, metadata=from_stored(given.metadata), expected_seq=given.expected_seq, idempotency_key=key
        )
    return {"checkpoint": made.name, "seq": made.seq}


class Fork(Write):
    new_branch: str = Field(description="Name of the new branch.")
    seq: Number | None = Field(default=None, description="Fork after this mutation, not at the end of the log.")
    checkpoint: str | None = Field(default=None, description="Fork at this checkpoint, not at the end of the log.")


async def fork(service: Service, given: Fork) -> Record:
    """Create a branch of an agent, to try changes without affecting it. Give its name as `branch` to other tools."""
    if given.seq is not None and given.checkpoint is not None:
        raise Invalid("use only one of seq and checkpoint")
    key = given.key(service.client)
    with retried_with(key):
        at = given.seq if given.checkpoint is None else given.checkpoint
        await service.agent(given).fork(given.new_branch, at=at, idempotency_key=key)
    return {"branch": given.new_branch}


class Undo(Write):
    expected_seq: Number = Field(description="The seq at which the log ends, from read_state. Refused if it has moved.")
    cause: str = Field(default="", description="The reason, for the log.")


async def undo(service: Service, given: Undo) -> Record:
    """Undo the newest change of an agent's state that is not undone yet, whoever made it, by appending its inverse.

    To undo a further one, call it again with the returned seq.
    """
    key = given.key(service.client)
    with retried_with(key):
        result = await _AgentAtSeq(service.client, given, key).history.undo(cause=given.cause)
    if result is None or result.appended is None:
        why = "there is no change to undo" if result is None else "later mutations changed the same values"
        raise ToolError(Invalid(f"up to seq {given.expected_seq}, {why}"), "Nothing was written. See read_log.")
    changes = [to_stored(change.to_json()) for change in result.changes]
    return shortened({"seq": result.appended.seq, "changes": changes}, service.chars)


class _AgentAtSeq(Agent):
    """An agent whose log seems to end at `expected_seq`, and which appends with a given key.

    `History.undo` takes no `expected_seq`. With this agent, a repeated call computes the same append again, which the
    nodes recognize.
    """

    def __init__(self, client: Client, given: Undo, key: str) -> None:
        super().__init__(
            calls_of(client),
            namespace=client.namespace,
            name=given.agent,
            actor=calls_of(client).actor,
            consistency=Consistency.LINEARIZABLE,
            branch=given.branch,
        )
        self._end, self._key = given.expected_seq, key

    async def read(self, *, seq: int | None = None, **options: Any) -> Snapshot:
        return await super().read(seq=self._end if seq is None else seq, **options)

    async def append_many(self, mutations: Sequence[Mutation], **options: Any) -> Appended:
        try:
            unmarked = [replace(each, id=b"") for each in mutations]  # the ids differ from call to call
            options["idempotency_key"] = self._key
            return await super().append_many(unmarked, **options)
        except Conflict as error:
            if error.reason is not Reason.SEQ_CONFLICT:
                raise
            raise ToolError(error, error_record(error)["advice"]) from error  # or the history would try again


TOOLS: Final = (
    Tool(append, writes=True, destroys=True, is_idempotent=False),
    Tool(create_checkpoint, writes=True),
    Tool(fork, writes=True),
    Tool(undo, writes=True, destroys=True),
)
