"""Store the writes of a task, and with them its interrupts as questions to people.

An interrupt of a subgraph is raised again by the task that called it, so only the graph itself asks. Its state lists
the questions, and they end in the command that finishes their task or stores the next checkpoint.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final, cast

import ormsgpack
from langgraph.checkpoint.base import WRITES_IDX_MAP, PendingWrite
from langgraph.checkpoint.serde.base import SerializerProtocol
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.checkpoint.serde.types import INTERRUPT, RESUME
from langgraph.types import Command, Interrupt
from pydantic_core import to_jsonable_python

from tallystick import ops
from tallystick._client import Client
from tallystick._model.json import JSON, decode, encode
from tallystick._model.log import MAIN, Consistency, Operation
from tallystick._model.names import quote
from tallystick._model.question_names import with_yes_and_no
from tallystick.errors import Conflict, Invalid, NotFound, QuotaExceeded, Reason
from tallystick.integrations._conversations.msgpack import unpack_plain
from tallystick.integrations.langgraph.saver import checkpoints, reading, values, writes
from tallystick.integrations.langgraph.saver.names import Place
from tallystick.integrations.langgraph.saver.state import Cache, read_state
from tallystick.integrations.langgraph.saver.writes import TaskWrites
from tallystick.runs.questions import (
    ID_CHARS,
    QUESTION_BYTES,
    Question,
    asking,
    check_answer,
    of_program,
    question_log,
    schema_of,
    stored_question,
)

HIDDEN: Final = "(encrypted: read it with the graph's get_state)"
"""The text of questions if checkpoints are encrypted."""

NO_OUTPUT: Final = frozenset({*WRITES_IDX_MAP, "__error_source_node__"})
_PART_BYTES: Final = QUESTION_BYTES // 2 - 1024
_SHOWN_CHARS: Final = 2000
_AT_ONCE: Final = 4
"""Questions in one command; they may be large."""

_TEXT: Final = {"type": "string"}
_ACTION: Final = {
    "type": "object",
    "properties": {"name": _TEXT, "args": {"type": "object"}},
    "required": ["name", "args"],
}
_NO_EDITS: Final[JSON] = {"properties": {"decisions": {"items": {"properties": {"edited_action": {"type": "null"}}}}}}
_FURTHER_FIELDS: Final[Mapping[str, Mapping[str, Any]]] = {
    "edit": {"properties": {"edited_action": _ACTION}, "required": ["edited_action"]},
    "reject": {"properties": {"message": {"type": ["string", "null"]}}},
    "respond": {"properties": {"message": _TEXT}, "required": ["message"]},
}


def open_interrupts(pending: Iterable[PendingWrite]) -> dict[str, list[Interrupt]]:
    """Return the interrupts of the tasks that have not finished, by task."""
    found: dict[str, list[Interrupt]] = {}
    finished = set()
    for task_id, channel, value in pending:
        if channel == INTERRUPT:
            raised = value if isinstance(value, list | tuple) else [value]
            found[task_id] = [each for each in raised if isinstance(each, Interrupt)]
        elif channel not in NO_OUTPUT:
            finished.add(task_id)
    return {task_id: raised for task_id, raised in found.items() if task_id not in finished}


def question_of(serde: SerializerProtocol, place: Place, interrupt: Interrupt, *, pins_tools: bool = False) -> Question:
    """Return the question for an interrupt. Without a schema that nodes can check, any JSON is an answer."""
    schema: JSON = {}
    with suppress(Invalid):
        own = getattr(interrupt, "response_schema", None)
        schema = schema_of(own or approval_schema(interrupt.value, pins_tools=pins_tools) or {})
    if len(encode(schema)) > _PART_BYTES:
        schema = _NO_EDITS if pins_tools and tools_in(interrupt.value) else {}
    question = Question(
        id=quote(interrupt.id, max_chars=ID_CHARS),
        agent=place.graph_agent,
        branch=MAIN,
        run="",
        value=HIDDEN if isinstance(serde, EncryptedSerializer) else _shown(interrupt.value),
        response_schema=schema,
        asked_unix_ms=time.time_ns() // 1_000_000,
    )
    return question if calls_in(interrupt.value) else of_program(question)


def schema_with_yes_and_no(question: Question) -> JSON:
    """Return the schema of a question, with what a typed `yes` and `no` mean if it takes a truth value or decisions."""
    schema = cast("dict[str, Any]", question.response_schema)
    actions = question.value.get("action_requests") if isinstance(question.value, dict) else None
    listed = schema.get("properties", {}).get("decisions")
    count = len(actions) if isinstance(actions, list) else listed.get("minItems", 0) if isinstance(listed, dict) else 0
    single: list[Any] = [{"type": "approve"}, {"type": "reject"}]
    several: list[Any] = [{"decisions": [each] * count} for each in single]
    is_decision = b'"approve"' in encode(schema)  # Any other object with optional fields would fit too.
    for yes, no in [(True, False), *([single, several] if is_decision else [])]:
        with suppress(Invalid):
            return with_yes_and_no(schema, yes=check_answer(question, yes), no=no)
    return schema


def _shown(value: object) -> JSON:
    """Return a value as JSON, or else the start of its text."""
    with suppress(Invalid, ValueError):
        text = encode(to_jsonable_python(value, bytes_mode="base64", fallback=_shown_object))
        if len(text) <= _PART_BYTES and b'"$payload"' not in text:
            return decode(text)
    return repr(value)[:_SHOWN_CHARS]


def with_names_of_tools(question: Question, value: object) -> JSON:
    """Return the value of a question. If that is only the start of an approval, add the tools, which policies need."""
    if isinstance(question.value, str) and question.value != HIDDEN and (calls := calls_in(value)):
        # A policy that checks an argument must fail, rather than take that argument for missing.
        names: list[dict[str, JSON]] = [{"name": str(each["name"]), "args": "(not shown)"} for each in calls]
        if is_asked_per_call(value):
            return {"type": "tool_approval", **names[0], "shortened": question.value}
        return {"action_requests": [*names], "shortened": question.value}
    return question.value


def _shown_object(other: object) -> object:
    """`copy_threads` hands over objects unopened."""
    return unpack_plain(ormsgpack.packb(other)) if isinstance(other, ormsgpack.Ext) else type(other).__name__


async def put_writes(
    client: Client, cache: Cache, place: Place, call: TaskWrites, questions: Sequence[Question], answers: int
) -> None:
    """Store the writes of a task that has these questions now, after a number of answers."""
    groups = await writes.groups_of(client, call)
    for group in groups:
        if group["channels"] == [RESUME]:
            group["answers"] = answers
    operations = [writes.add_operation(call.checkpoint_id, group) for group in groups]
    if questions and answers and answers != await _stored_answers(client, place, call):
        # Some versions of LangGraph give all interrupts of a task one id. An answer must not count for the next.
        await _end(client, place, [question.id for question in questions])
    try:
        await _store(client, cache, place, call, operations, questions)
    except QuotaExceeded as error:
        if error.reason is not Reason.STATE_QUOTA:
            raise
        await _store(client, cache, place, call, [*operations, writes.only_in_log(call.checkpoint_id)], questions)


async def _store(
    client: Client,
    cache: Cache,
    place: Place,
    call: TaskWrites,
    operations: list[Operation],
    questions: Sequence[Question],
) -> None:
    known = cache.get(place.agent)
    asked = {} if known is None else known.asked.get(quote(call.checkpoint_id), {}).copy()
    has_moved_on = any(channel == INTERRUPT or channel not in NO_OUTPUT for channel, _ in call.writes)
    ended = {id_ for id_, task_id in asked.items() if task_id == call.task_id and has_moved_on}
    ended -= {question.id for question in questions}
    if questions and not place.ns:
        await _ask_all(client, cache, place, call.checkpoint_id, {call.task_id: questions}, operations, ended)
    else:
        await checkpoints.append(client, place, operations, ended)


async def wait(
    client: Client, cache: Cache, serde: SerializerProtocol, place: Place, timeout_s: float | None
) -> Command[Any] | None:
    """Wait for the answers to the interrupts of a thread, and return the command with them; None if it has none."""
    asked = await ask_open(client, cache, serde, place)
    answers = {key: await _answer(client, place, question, timeout_s) for key, question in asked.items()}
    return Command(resume=answers) if answers else None


async def _answer(client: Client, place: Place, question: Question, timeout_s: float | None) -> Any:
    """Wait for an answer that fits. If the question was asked without its schema and got another, ask it again."""
    agent, schema = client.agent(place.agent), cast("Mapping[str, JSON]", question.response_schema)
    if schema:
        state, _ = await read_state(client, question_log(place.agent, question.id))
        if (stored := stored_question(state)) is not None and _lacks_only_schema(stored, question):
            answer = await agent.ask(question.value, id=question.id, response_schema={}, timeout_s=timeout_s)
            with suppress(Invalid):
                return check_answer(question, answer)
            await _end(client, place, [question.id])
    return await agent.ask(question.value, id=question.id, response_schema=schema, timeout_s=timeout_s)


def _lacks_only_schema(stored: Question, question: Question) -> bool:
    """Version 0.2 asked for approvals without a schema. Replacing such a question would drop its answer."""
    return stored.is_same(replace(question, response_schema={}))


async def ask_open(client: Client, cache: Cache, serde: SerializerProtocol, place: Place) -> dict[str, Question]:
    """Ask for the open interrupts of a thread, unless that was done. Return the questions by their interrupts."""
    found = await reading.get(client, cache, place.agent, "")
    if found is None:
        return {}
    with values.refusing_blocked_types():
        raised = open_interrupts(
            (task_id, channel, values.load(serde, blob) if channel == INTERRUPT else None)
            for task_id, channel, blob in found.writes
        )
    questions = {each.id: question_of(serde, place, each) for part in raised.values() for each in part}
    by_task = {task_id: [questions[each.id] for each in part] for task_id, part in raised.items()}
    await _ask_all(client, cache, place, found.id, by_task)
    return questions


async def _ask_all(
    client: Client,
    cache: Cache,
    place: Place,
    checkpoint_id: str,
    by_task: Mapping[str, Sequence[Question]],
    operations: Sequence[Operation] = (),
    ended: Iterable[str] = (),
) -> None:
    """Ask the questions that are not asked yet, with some operations, and end others.

    Raises:
        Conflict: other writers kept changing the questions.
    """
    key = quote(checkpoint_id)
    pairs = [(task_id, question) for task_id, questions in by_task.items() for question in questions]
    for start in range(0, len(pairs), _AT_ONCE):
        part = pairs[start : start + _AT_ONCE]
        noted = [ops.add(f"/asked/{key}/{question.id}", task_id) for task_id, question in part]
        await _ask(client, place, {question.id: question for _, question in part}, [*operations, *noted], ended)
        operations, ended = (), ()
        if (known := cache.get(place.agent)) is not None:
            known.asked[key] = {question.id: task_id for task_id, question in part} | known.asked.get(key, {})


async def _ask(
    client: Client, place: Place, new: dict[str, Question], operations: list[Operation], ended: Iterable[str]
) -> None:
    for _ in range(checkpoints.ATTEMPTS):
        with suppress(Conflict):
            async with client.transaction() as team:
                team.agent(place.agent).append(*operations)
                for question in new.values():
                    team.agent(question_log(place.agent, question.id), expected_seq=0).append(asking(question))
                for question_id in ended:
                    team.agent(question_log(place.agent, question_id)).delete(missing_ok=True)
            return
        for question in list(new.values()):
            state, _ = await read_state(client, question_log(place.agent, question.id))
            stored = stored_question(state)
            if stored is not None and (stored.is_same(question) or _lacks_only_schema(stored, question)):
                del new[question.id]
            elif stored is not None:
                await _end(client, place, [question.id])
    raise Conflict(f"other writers keep changing the questions of agent {place.agent!r}")


async def _stored_answers(client: Client, place: Place, call: TaskWrites) -> Any:
    path = writes.special_path(call.checkpoint_id, call.task_id, RESUME) + "/answers"
    try:
        return (await client.agent(place.agent).read(path=path, consistency=Consistency.LINEARIZABLE)).state
    except NotFound:
        return 0


async def _end(client: Client, place: Place, question_ids: Iterable[str]) -> None:
    async with client.transaction() as team:
        for question_id in question_ids:
            team.agent(question_log(place.graph_agent, question_id)).delete(missing_ok=True)


def is_asked_per_call(value: object) -> bool:
    """Return whether an interrupt is for a single call. The middleware then asks in the node of the tools."""
    return isinstance(value, Mapping) and value.get("type") == "tool_approval"


def calls_in(value: Any) -> list[Any]:
    """Return the tool calls that the value of an interrupt asks about, in either mode of the middleware."""
    if is_asked_per_call(value):
        return [value] if "name" in value else []
    return list(value["action_requests"]) if tools_in(value) else []


def tools_in(value: Any) -> list[str]:
    """Return the names of the tools on whose calls the value of an interrupt asks for decisions."""
    return [str(each["name"]) for each in value["action_requests"]] if approval_schema(value) else []


def approval_schema(value: Any, *, pins_tools: bool = False) -> dict[str, Any] | None:
    """Return the schema of the answer if the value of an interrupt asks for decisions on tool calls, and else None.

    LangGraph stores an answer before the middleware reads it, so one that does not fit would fail every later attempt
    too. With `pins_tools`, an edit can change only the arguments of a call.
    """
    if not isinstance(value, Mapping):
        return None
    try:
        actions, configs = value["action_requests"], value["review_configs"]
        allowed = {config["action_name"]: config["allowed_decisions"] for config in configs}
        decisions = [_decision(allowed[each["name"]], each["name"] if pins_tools else None) for each in actions]
    except LookupError, TypeError:
        return None
    if not decisions:
        return None
    listed = {"type": "array", "prefixItems": decisions, "minItems": len(decisions), "maxItems": len(decisions)}
    return {
        "description": 'A decision for each tool call, in their order, such as {"decisions": [{"type": "approve"}]}',
        "type": "object",
        "properties": {"decisions": listed},
        "required": ["decisions"],
    }


def _decision(allowed: list[str], tool: str | None) -> dict[str, Any]:
    pinned = {"edited_action": {"properties": {"name": {"const": tool}}}} if tool else {}
    schema = {"type": "object", "properties": {"type": {"enum": list(allowed)}, **pinned}, "required": ["type"]}
    # Unlike `oneOf`, conditions give an error that names the field.
    conditions = [
        {"if": {"properties": {"type": {"const": kind}}, "required": ["type"]}, "then": fields}
        for kind, fields in _FURTHER_FIELDS.items()
        if kind in allowed
    ]
    return {**schema, "allOf": conditions} if conditions else schema
