"""Questions to people: stored until they are answered, and answered once, by any client.

Each question is the log of an agent of its own, `tallystick.questions/AGENT/ID`, where AGENT is a digest. Its first
entry is the question and its second one the answer. Both are appended with the expected end of the log, so of two
answers one is refused. The log is deleted when its question ends. The shape of an answer follows its JSON in the
entry, since the state keeps no white space.
"""

from __future__ import annotations

import asyncio
import heapq
import logging
import shlex
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager, aclosing, nullcontext, suppress
from copy import replace
from dataclasses import dataclass, field
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final, cast

from tallystick import ops
from tallystick._client_state.calls import ClientCalls
from tallystick._cluster.listings import agent_pages, ended_questions
from tallystick._connection.undecided_advice import if_undecided
from tallystick._connection.watch import current_revision, watch
from tallystick._model.digests import digest_of
from tallystick._model.events import MutationEvent
from tallystick._model.json import JSON, JSONLike, decode, encode, to_time
from tallystick._model.log import Consistency, Mutation, Operation, Revision, Snapshot
from tallystick._model.names import QUESTIONS
from tallystick._model.owned_names import owned, owner_of, prefix_of_questions
from tallystick._model.question_names import YES_AND_NO, is_generated, is_hold
from tallystick._model.serialize import encode_object
from tallystick._model.shaped import text_with_shape, with_stored_shape, without_shape
from tallystick._warnings import WarningCode, warn
from tallystick.errors import AlreadyExists, Compacted, Conflict, Invalid, NotFound, Reason
from tallystick.history.earlier_attempt import WITH_PINNED_KEY, pin_in, pinned_key
from tallystick.runs.call_identity.identity import ONCE
from tallystick.runs.retry import mark_final
from tallystick.runs.serialization.arguments_and_results import sent_shape
from tallystick.v1 import state_pb2

if TYPE_CHECKING:
    from jsonschema_rs import Draft202012Validator

    from tallystick.agents.agent import Agent

type CheckType = Callable[[JSON], object] | None
"""Raises `Invalid` (`SCHEMA_VIOLATION`) for an answer that the asking code can't use, although it fits the schema."""

QUESTION_BYTES: Final = 256 * 1024
"""Maximum size of a question with its schema, as JSON text. An answer has the same limit."""

_TRUTH_VALUES: Final = {"yes": "true", "no": "false"}
_NO_AS_TEXT: Final = frozenset({"no", "n", "false"})
_REGEX_BYTES: Final = 1024 * 1024

BEFORE_RETRY: Final = "The call had other arguments before the run was retried, and has no result"
"""With this, `Asking.has_happened` explains its question about a retried call."""

ID_CHARS: Final = 150
"""Maximum length of the id of a question."""

_QUESTION: Final = "question"
_ANSWER: Final = "answer"
_OF_PROGRAM: Final = "is_of_program"
_OF_DROPPED: Final = ("problem", "dropped_answers")
_REPEAT_ANSWER: Final = f"{WITH_PINNED_KEY} `NotFound` then means that the question has ended, perhaps by this answer."
_LAST_UNIX_MS: Final = 253_370_764_800_000  # the year 9999, the last one of `datetime`

logger = logging.getLogger(__name__)


def _tools_named_in(value: JSON) -> frozenset[str] | None:
    """Return the tools in the value of a question if it has the form of a framework's approval, or else None."""
    match value:
        case {"tool": str(name), "arguments": _, **rest} if rest.keys() <= {"metadata", "turn_key"}:
            return frozenset({name})
        case {"type": "tool_approval", "name": str(name)}:
            return frozenset({name})
        case {"action_requests": list(calls)}:
            return frozenset(str(each.get("name")) for each in calls if isinstance(each, dict)) or None
    return None  # An empty set would pass a test for a subset of the allowed tools.


@dataclass(frozen=True, slots=True)
class Question:
    """A question that an agent asks a person.

    Attributes:
        id: names the question; `Client.answer` takes it.
        agent, branch: the agent that asks.
        run: the name of the asking run in the agent's log; "" outside a run. It is not the id that `Agent.get_run`
            takes. To find a waiting run of a workflow, look for the question's id in `RunInfo.questions`.
        value: the question: a text, or other JSON.
        response_schema: JSON Schema of the answer; None: yes or no (`True` or `False`).
        asked_unix_ms: when it was asked, by the clock of the asking program.
        problem: why the last answer was dropped, or "". Only the asking program can run the validators of a type.
        dropped_answers: how many answers it has dropped. The question then stays open, and keeps its tag.
    """

    id: str
    agent: str
    branch: str
    run: str
    value: JSON
    response_schema: JSON = None
    asked_unix_ms: int = 0
    problem: str = field(default="", compare=False, repr=False)
    dropped_answers: int = field(default=0, compare=False, repr=False)

    @property
    def asked(self) -> datetime:
        """When it was asked."""
        return to_time(self.asked_unix_ms)

    @property
    def key(self) -> tuple[str, str]:
        """The agent and the id, which name the question in its namespace."""
        return self.agent, self.id

    @property
    def tag(self) -> str:
        """A text that distinguishes this question from earlier and later ones with its id. `Client.answer` takes it."""
        return digest_of(self.to_json())  # It includes the time, so it differs if the question is asked again.

    @property
    def tools(self) -> frozenset[str] | None:
        """The names of the tools whose calls a framework wants to have approved, or None for any other question.

        LangChain asks about all such calls of one reply in one question. The policy below therefore hides a question
        that also has another tool, and someone else has to answer it. To get one question for each call, give
        `HumanInTheLoopMiddleware` the option `interrupt_mode="per_call"`. Change that option only while no approval is
        open, since it changes the interrupts. To allow any mix of several tools, write
        `question.tools is not None and question.tools <= {"mail", "change_address"}`.

        If the arguments in an approval of `run_graph` are too large to show, its value has only the names, and the
        start of the request under "shortened". Outside `run_graph`, `tools` is None for such approvals, as it is for
        encrypted ones. So name the tools that someone may approve, rather than those that she may not.

        A question that your own code asks with `ask` has no tools, whatever its value is. An `interrupt` of your own
        has them only if it copies the whole form of LangChain's approvals.

        Example:
            Policy(..., answer=lambda request, question: question.tools == {"change_address"})
        """
        return _tools_named_in(self.value)

    def is_same(self, other: Question) -> bool:
        """Return whether both ask the same, so that an answer to one counts for the other."""
        return self.to_json() | {"asked_unix_ms": 0} == other.to_json() | {"asked_unix_ms": 0}

    def to_json(self) -> dict[str, JSON]:
        """Return the question as it is first stored."""
        return {name: getattr(self, name) for name in self.__dataclass_fields__ if name not in _OF_DROPPED}

    @classmethod
    def from_json(cls, stored: Mapping[str, Any]) -> Question:
        """Return the question for its stored form. Fields of later versions are left out."""
        kind = _OwnQuestion if stored.get(_OF_PROGRAM) else cls
        return kind(**{name: stored[name] for name in cls.__dataclass_fields__ if name in stored})


class _OwnQuestion(Question):
    """A question of the program whose value looks like a framework's approval."""

    __slots__ = ()

    @property
    def tools(self) -> None:
        return None


def of_program(question: Question) -> Question:
    """Mark a question that the program asks itself, if it could be taken for a framework's approval."""
    return Question.from_json(question.to_json() | {_OF_PROGRAM: True}) if question.tools else question


def _stored_form(question: Question) -> dict[str, JSON]:
    """The marks aren't part of `to_json`, so they change neither the tag nor whether two questions are the same."""
    marks = {_OF_PROGRAM: isinstance(question, _OwnQuestion), **{name: getattr(question, name) for name in _OF_DROPPED}}
    return question.to_json() | {name: mark for name, mark in marks.items() if mark}


def is_asked_by_tallystick(question: Question) -> bool:
    """Return whether it is the question of a hold or of `Asking.has_happened`, whose answer can repeat an effect.

    All releases store this text, and it must stay: a worker refuses a stored question that differs from its own.
    """
    if is_hold(question.id):
        return True
    text = question.value
    if not (isinstance(text, str) and text.startswith("Did ")):
        return False
    return f" happen? step '{ONCE}" in text.replace('"', "'") or f" happen? {BEFORE_RETRY}" in text


def schema_of(schema: Mapping[str, JSONLike] | type | None) -> JSON:
    """Return the JSON Schema of an answer, for a schema or a type that Pydantic knows.

    Raises:
        Invalid: it is not a valid schema.
    """
    if schema is None:
        return None
    if isinstance(schema, Mapping):
        document = decode(encode(schema))
    else:
        from pydantic import TypeAdapter

        document = cast("JSON", TypeAdapter(schema).json_schema())
    schema_validator(document)
    return document


def check_answer(question: Question, answer: object) -> JSON:
    """Return the answer as JSON, if it fits the question.

    Raises:
        Invalid: it does not fit, or is too large.
    """
    schema = question.response_schema
    meant = schema.get(YES_AND_NO) if isinstance(schema, dict) else None
    if isinstance(answer, bool) and isinstance(meant, dict):
        answer = meant.get("yes" if answer else "no")  # One button then serves the approvals of all frameworks.
    text = encode_object(without_shape(answer))
    value = decode(text)
    if len(text) > QUESTION_BYTES:
        raise Invalid(f"the answer has {len(text)} bytes; the limit is {QUESTION_BYTES}", reason=Reason.TOO_LARGE)
    if question.response_schema is None:
        if not isinstance(value, bool):
            raise _unfit(question, "it must be yes or no (True or False)")
        return value
    is_untyped = isinstance(schema, dict) and schema.keys() <= {YES_AND_NO}
    if is_untyped and isinstance(value, str) and value.strip().rstrip(".!").lower() in _NO_AS_TEXT:
        raise _unfit(
            question,
            "it has no type, and Python counts this text as true",
            "To decline, answer `false`. Code that wants a text has to ask with `response_schema=str`.",
        )
    validator = schema_validator(question.response_schema)
    if validator is None:
        raise Invalid("the answer cannot be checked: install jsonschema-rs", metadata={"question": question.id})
    error = next(validator.iter_errors(value), None)
    if error is not None:
        place = "".join(f"/{token}" for token in error.instance_path)
        shortcuts = meant if isinstance(meant, dict) else {}
        fitting = [
            word for key, word in _TRUTH_VALUES.items() if key in shortcuts and validator.is_valid(shortcuts[key])
        ]
        hint = f". You can answer {' or '.join(fitting)}" if fitting else ""
        raise _unfit(question, f"at {place or 'its root'}: {error.message[:300]}{hint}")
    return value


def _unfit(
    question: Question, why: str, advice: str = "Give an answer that fits the question's `response_schema`."
) -> Invalid:
    return Invalid(
        f"the answer does not fit question {question.id!r}: {why}",
        reason=Reason.SCHEMA_VIOLATION,
        metadata={"question": question.id},
        advice="" if question.response_schema is None else advice,
    )


def schema_validator(schema: JSON) -> Draft202012Validator | None:
    """Return the validator of a schema; None if the library is not installed."""
    try:
        from jsonschema_rs import Draft202012Validator, RegexOptions, ValidationError
    except ImportError:
        return None
    options = RegexOptions(size_limit=_REGEX_BYTES, dfa_size_limit=_REGEX_BYTES)
    try:
        return Draft202012Validator(cast("Any", schema), offline=True, pattern_options=options)
    except (ValidationError, ValueError) as error:
        raise Invalid(f"response_schema is not a JSON Schema: {error!s:.300}", metadata={"field": "schema"}) from None


class Questions:
    """The open questions of a namespace.

    Args:
        agent: returns an agent by its name.

    Attributes:
        storing: returns the block in which a question is written.
    """

    def __init__(self, calls: ClientCalls, namespace: str, agent: Callable[[str], Agent]) -> None:
        self._calls = calls
        self._namespace = namespace
        self._agent = agent
        self.storing: Callable[[Question], AbstractAsyncContextManager[object]] = nullcontext

    async def ask(self, question: Question, timeout_s: float | None, check_type: CheckType = None) -> JSON:
        """Return the answer to a question. The log has the command that answers it.

        Nodes don't check answers. One that doesn't fit is dropped, and the question is open again.

        Raises:
            TimeoutError: there is no answer in time.
        """
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        answer = await self._store_and_wait(question, timeout_s)
        while problem := why_unfit(question, answer, check_type):
            warn(
                logger,
                "an answer to question %s of agent %s is dropped: %s",
                question.id,
                question.agent,
                problem,
                code=WarningCode.ANSWER_UNUSED,
            )
            stored = await self.get(question.agent, question.id)
            await self.withdraw_same(question)
            again = replace(stored, problem=problem, dropped_answers=stored.dropped_answers + 1)
            answer = await self._store_and_wait(again, timeout_s and max(0.0, timeout_s - (loop.time() - began_s)))
        return answer

    async def answer(
        self,
        question_id: str,
        answer: object,
        agent: str | None,
        timeout_s: float | None,
        cause: str = "",
        idempotency_key: str | None = None,
        *,
        own_key: str | None = None,
        tags: Iterable[str | None] = (),
    ) -> None:
        """Answer an open question. See `Client.answer`.

        Args:
            own_key: a key that the caller has chosen. It can't say which question is meant if an id is used again.
            tags: answer only if each of these is None or the tag of the question.
        """
        call, tags = ("answer", self._namespace, question_id), [*tags]
        pin = pin_in(idempotency_key, *call) if idempotency_key else ""
        names = [name async for name in self._names(agent, timeout_s) if _id_in(name) == question_id]
        if len(names) > 1:
            raise Invalid(
                f"several agents ask a question with the id {question_id!r}: name the agent too",
                metadata={"question": question_id},
            )
        if not names:
            raise _not_found(question_id)
        state, read = await self._state(self._agent(names[0]), question_id)
        question, is_answered = stored_question(state), _ANSWER in state
        if question is None:
            raise _not_found(question_id)
        log = self._agent(owned(names[0], question.agent))
        asked = question.tag
        pinned, _, key = pin.partition(".")
        if {*tags, pinned or None} - {None, asked}:  # The nodes forget a key with the log of its question.
            raise _replaced(question_id)
        if not (is_answered or pinned or any(tags) or is_generated(question_id, question.run)):
            ended, of_others = await ended_questions(self._calls, self._namespace, names[0], timeout_s)
            if ended > question.dropped_answers or (of_others and agent is None):
                raise _needs_tag(question_id)
        if pin or own_key or not is_answered:
            answering = ops.set(f"/{_ANSWER}", check_answer(question, answer))
            if shape := sent_shape(answer):  # Redacting the text later would drop the shape.
                text = self._calls.redacted(log.name, answering.value_json)
                answering = replace(answering, value_json=text_with_shape(text, shape))
            key = self._calls.key(own_key or key)
            repeatable = if_undecided(_REPEAT_ANSWER, idempotency_key=pinned_key(f"{asked}.{key}", *call))
            with suppress(Conflict, NotFound), repeatable:
                await _append_answer(log, read, Mutation.of(answering, cause=cause), key, timeout_s)
                return
            if await self._read(log, question_id) != (question, True):  # This raises if it has ended meanwhile.
                raise _replaced(question_id)
        raise Conflict(
            f"question {question_id!r} was already answered",
            reason=Reason.QUESTION_ANSWERED,
            metadata={"question": question_id},
        )

    async def get(self, agent: str, question_id: str) -> Question:
        """Return a question that has not ended, with or without an answer. Raises `NotFound` if there is none."""
        with suppress(Invalid):  # No question has an id that is not a valid name.
            return (await self._read(self._agent(question_log(agent, question_id)), question_id))[0]
        raise _not_found(question_id)

    async def open(
        self,
        agent: str | None,
        timeout_s: float | None,
        limit: int | None = None,
        prefix: str = "",
        *,
        holds: bool = False,
    ) -> AsyncGenerator[Question]:
        """Yield the questions without an answer, oldest first; with `limit`, only those that were stored first."""
        for question in await self._open(agent, timeout_s, limit, prefix, holds=holds):
            yield question

    async def of_run(self, agent: str, run: str) -> AsyncGenerator[Question]:
        """Yield the questions of a run that haven't ended, with or without answers."""
        async for name in self._names(agent, None):
            with suppress(NotFound):
                if (question := await self.get(agent, _id_in(name))).run == run:
                    yield question

    async def follow(
        self, agent: str | None, timeout_s: float | None, prefix: str = "", *, holds: bool = False
    ) -> AsyncGenerator[Question]:
        """Yield the questions without an answer, and then each new one."""
        while True:
            revision = await current_revision(self._calls, self._namespace)
            listed = await self._open(agent, timeout_s, prefix=prefix, holds=holds)
            for question in listed:
                yield question
            known = {(each.key, each.asked_unix_ms, each.dropped_answers) for each in listed}  # It may be asked again.
            request = state_pb2.WatchRequest(namespace=self._namespace, agent_prefix=prefix_of_questions(agent))
            with suppress(Compacted):  # the watch was behind: list them again
                async with aclosing(watch(self._calls, request, revision, timeout_s)) as events:
                    async for event in events:
                        asked = _question_in(event) if isinstance(event, MutationEvent) else None
                        if asked is None or (is_hold(asked.id) and not holds):
                            continue
                        is_new = (asked.key, asked.asked_unix_ms, asked.dropped_answers) not in known
                        if is_new and asked.agent.startswith(prefix):
                            yield asked

    async def withdraw(
        self, agent: str, *, question_id: str | None = None, branch: str | None = None, run: str | None = None
    ) -> int:
        """End questions of an agent: that with an id, or those of a branch or run. Return their number."""
        count = 0
        async for name in self._names(agent, None):
            if question_id not in (None, _id_in(name)):
                continue
            log = self._agent(name)
            with suppress(NotFound):
                question, _ = await self._read(log, _id_in(name))
                if branch in (None, question.branch) and run in (None, question.run):
                    await log.delete()
                    count += 1
        return count

    async def withdraw_unanswered(self, agent: str, question_id: str) -> bool:
        """End a question, unless it has got an answer by then. Return whether it is gone."""
        log = self._agent(question_log(agent, question_id))
        try:
            state, read = await self._state(log, question_id)
            if _ANSWER in state:
                return False
            await log.delete(expected_seq=read.seq)
        except Conflict:
            return False
        except NotFound:
            pass
        return True

    async def withdraw_same(self, question: Question) -> None:
        """End a question, unless another one has taken its id."""
        log = self._agent(question_log(question.agent, question.id))
        with suppress(NotFound):
            if (await self._read(log, question.id))[0].is_same(self._as_stored(question)):
                await log.delete()

    async def is_answered(self, question: Question) -> bool:
        """Return whether a question is stored with an answer."""
        with suppress(NotFound):
            stored, is_answered = await self._read(self._agent(question_log(question.agent, question.id)), question.id)
            return is_answered and stored.is_same(self._as_stored(question))
        return False

    async def withdraw_of_other_run(self, question: Question) -> None:
        """End the question that an earlier run has left behind with the id of this one, if there is one."""
        log = self._agent(question_log(question.agent, question.id))
        with suppress(NotFound):
            stored, _ = await self._read(log, question.id)
            if stored.run not in ("", question.run):
                await log.delete()

    async def withdraw_one(self, agent: str, question_id: str, idempotency_key: str | None) -> None:
        """End the question with an id. See `Client.withdraw`."""
        if idempotency_key:  # The nodes remember the keys of deletions, also if the log is gone or has begun again.
            with suppress(NotFound):
                await self._agent(question_log(agent, question_id)).delete(idempotency_key=idempotency_key)
                return
        elif await self.withdraw(agent, question_id=question_id):
            return
        raise NotFound(f"agent {agent!r} has no question with the id {question_id!r}", reason=Reason.QUESTION_NOT_FOUND)

    async def _store_and_wait(self, question: Question, timeout_s: float | None) -> JSON:
        stored, is_answered = await self.store(question)
        if not is_answered:
            logger.info("agent %s has a question; answer it with: %s", question.agent, self._command(stored))
        try:
            return await self.wait(question.agent, question.id, timeout_s)
        except TimeoutError:
            error = TimeoutError(f"question {question.id!r} has no answer yet; it stays open")
            mark_final(error)
            raise error from None

    async def store(self, question: Question) -> tuple[Question, bool]:
        """Store a question, unless it is stored. Return the stored one, and whether it has an answer already.

        Raises:
            AlreadyExists: the agent asks another question with this id.
            Invalid: the question is too large, or the id is not valid.
        """
        question = self._as_stored(question)
        size_bytes = len(encode(question.to_json()))
        if size_bytes > QUESTION_BYTES:
            raise Invalid(
                f"the question has {size_bytes} bytes; the limit is {QUESTION_BYTES}",
                reason=Reason.TOO_LARGE,
                metadata={"limit": str(QUESTION_BYTES)},
            )
        if len(question.id) > ID_CHARS:
            raise Invalid(f"the id of a question has at most {ID_CHARS} characters", reason=Reason.INVALID_NAME)
        log = self._agent(question_log(question.agent, question.id))
        with suppress(Conflict):
            async with self.storing(question):
                await log.append(asking(question), expected_seq=0)
            return question, False
        stored, is_answered = await self._read(log, question.id)
        if not stored.is_same(question):
            raise id_in_use(question)
        return stored, is_answered

    async def has_other_of_run(self, question: Question) -> bool:
        """Return whether the run of a question has stored a different one under its id."""
        with suppress(NotFound):
            stored = await self.get(question.agent, question.id)
            return stored.run == question.run and not stored.is_same(self._as_stored(question))
        return False

    def _as_stored(self, question: Question) -> Question:
        if self._calls.guard is None:
            return question
        return Question.from_json(self._calls.guard.redaction.value(_stored_form(question), keep_types=True))

    async def wait(self, agent: str, question_id: str, timeout_s: float | None) -> JSON:
        """Wait for the answer and return it. With `timeout_s=0`, only look.

        Raises:
            TimeoutError: there is none yet.
            NotFound: the question was withdrawn.
        """
        name = question_log(agent, question_id)
        log = self._agent(name)
        state, read = await self._state(log, question_id)
        if timeout_s == 0 and _ANSWER not in state:
            raise TimeoutError
        async with asyncio.timeout(timeout_s if _ANSWER not in state else None):
            while _ANSWER not in state:
                await self._next_event(name, read.revision)
                state, read = await self._state(log, question_id)
        return state[_ANSWER]

    async def answered_unix_ms(self, question: Question) -> int:
        """Return the cluster time at which an answered question got its answer; 0 if it has been withdrawn since."""
        with suppress(NotFound):
            log = self._agent(question_log(question.agent, question.id))
            return (await log.read(consistency=Consistency.LINEARIZABLE)).time_unix_ms
        return 0

    def _command(self, question: Question) -> str:
        """Return the command line that answers a question."""
        answer = "yes" if question.response_schema is None else "VALUE"
        address = self._calls.endpoints.all()[0].address
        words = ["tallystick", "answer", question.id, answer, "-n", self._namespace, "-e", address]
        return shlex.join([*words, "--tag", question.tag])

    async def _open(
        self, agent: str | None, timeout_s: float | None, limit: int | None = None, prefix: str = "", *, holds: bool
    ) -> list[Question]:
        found = []
        # A node need not apply the prefix, so the oldest of its names may belong to other agents.
        names = (
            self._oldest_names(agent, timeout_s, limit, holds=holds)
            if limit and not prefix
            else self._names(agent, timeout_s, prefix)
        )
        async for name in names:
            if is_hold(_id_in(name)) and not holds:
                continue
            with suppress(NotFound):  # it has just ended
                question, is_answered = await self._read(self._agent(name), _id_in(name))
                if not is_answered and question.agent.startswith(prefix):
                    found.append(question)
        return sorted(found, key=lambda question: (question.asked_unix_ms, question.id))[:limit]

    async def _names(self, agent: str | None, timeout_s: float | None, prefix: str = "") -> AsyncGenerator[str]:
        listed = agent_pages(
            self._calls,
            self._namespace,
            prefix_of_questions(agent),
            Consistency.LINEARIZABLE,
            timeout_s,
            asker_prefix=prefix,
        )
        async with aclosing(listed) as pages:
            async for page in pages:
                for info in page.agents:
                    yield owned(info.agent.agent, agent or info.agent.owner.agent)

    async def _oldest_names(
        self, agent: str | None, timeout_s: float | None, limit: int, *, holds: bool
    ) -> AsyncGenerator[str]:
        """Yield the logs of the oldest open questions. The listing shows both: an open one has a single entry."""
        oldest: list[tuple[int, str, str]] = []
        listed = agent_pages(
            self._calls, self._namespace, prefix_of_questions(agent), Consistency.LINEARIZABLE, timeout_s
        )
        async with aclosing(listed) as pages:
            async for page in pages:
                wanted = (info for info in page.agents if holds or not is_hold(_id_in(info.agent.agent)))
                logs = (info for info in wanted if info.seq == 1)
                oldest += ((info.time_unix_ms, info.agent.agent, info.agent.owner.agent) for info in logs)
                oldest = heapq.nsmallest(limit, oldest)
        for _, name, owner in oldest:
            yield owned(name, agent or owner)

    async def _read(self, log: Agent, question_id: str) -> tuple[Question, bool]:
        """Return a question, and whether it is answered."""
        state, _ = await self._state(log, question_id)
        question = stored_question(state)
        if question is None:
            raise _not_found(question_id)
        return question, _ANSWER in state

    async def _state(self, log: Agent, question_id: str) -> tuple[dict[str, JSON], Snapshot]:
        try:
            snapshot = await log.read(tail=2, consistency=Consistency.LINEARIZABLE)
        except NotFound:
            raise _not_found(question_id) from None
        state = snapshot.state if isinstance(snapshot.state, dict) else {}
        if _ANSWER in state and snapshot.tail and (made := snapshot.tail[-1].operations):
            state[_ANSWER] = with_stored_shape(state[_ANSWER], made[0].value_json)
        return state, snapshot

    async def _next_event(self, log: str, after: Revision) -> None:
        request = state_pb2.WatchRequest(namespace=self._namespace, agent=log, owner=owner_of(log))
        with suppress(Compacted):
            async with aclosing(watch(self._calls, request, after, None)) as events:
                await anext(events)


async def _append_answer(log: Agent, read: Snapshot, answer: Mutation, key: str, timeout_s: float | None) -> None:
    """Append an answer to the question that was read. The log of a later question has its seq, but not its hash."""
    first_hash = read.tail[0].hash if read.tail else read.hash  # A repeated request has to equal the first one.
    await log._append_after(1, first_hash, answer, key, timeout_s)  # noqa: SLF001 - `Agent.append` takes no hash


def _question_in(event: MutationEvent) -> Question | None:
    """Return the question that an event stores, or None."""
    stored = event.mutation.operations[0].value if event.mutation.seq == 1 and event.mutation.operations else None
    return _question_of(stored)


def id_in_use(question: Question) -> AlreadyExists:
    """Return the error for a question whose id belongs to a different one."""
    return AlreadyExists(
        f"agent {question.agent!r} asks another question with the id {question.id!r}",
        reason=Reason.QUESTION_EXISTS,
        metadata={"question": question.id},
    )


def question_log(agent: str, question_id: str) -> str:
    """Return the name of a question's log. Deleting it ends the question."""
    return owned(prefix_of_questions(agent) + question_id, agent)


def asking(question: Question) -> Operation:
    """Return the first operation of a question's log."""
    return ops.set(f"/{_QUESTION}", _stored_form(question))


def stored_question(state: Mapping[str, JSON]) -> Question | None:
    """Return the question in the state of its log, or None."""
    return _question_of(state.get(_QUESTION))


def _question_of(stored: JSON) -> Question | None:
    """Return None for other values: nodes don't check them, and one must not hide the questions of all agents."""
    if not isinstance(stored, dict) or "value" not in stored:
        return None
    asked = stored.get("asked_unix_ms", 0)
    if type(asked) is not int or not 0 <= asked < _LAST_UNIX_MS:
        return None
    has_names = all(isinstance(stored.get(name), str) for name in ("id", "agent", "branch", "run"))
    has_marks = isinstance(stored.get("problem", ""), str) and type(stored.get("dropped_answers", 0)) is int
    return Question.from_json(stored) if has_names and has_marks else None


def _id_in(log_name: str) -> str:
    return log_name.removeprefix(QUESTIONS).partition("/")[2]


def _not_found(question_id: str) -> NotFound:
    return NotFound(
        f"there is no open question with the id {question_id!r}",
        reason=Reason.QUESTION_NOT_FOUND,
        metadata={"question": question_id},
    )


def _replaced(question_id: str) -> NotFound:
    return NotFound(
        f"the question that this answer is for has ended, and another one now has the id {question_id!r}",
        reason=Reason.QUESTION_NOT_FOUND,
        metadata={"question": question_id},
        advice="List the questions again, and read the new one before you answer it.",
    )


def _needs_tag(question_id: str) -> Conflict:
    return Conflict(
        f"an earlier question has had the id {question_id!r} too, so an answer without a tag may be meant for that one",
        reason=Reason.QUESTION_NEEDS_TAG,
        metadata={"question": question_id},
    )


def why_unfit(question: Question, answer: JSON, check_type: CheckType = None) -> str:
    """Return why the schema or the type of a question refuses an answer, without quoting it; "" if it fits."""
    try:
        check_answer(question, answer)
    except Invalid as error:
        if error.reason is Reason.SCHEMA_VIOLATION:  # Without the library for schemas, it can't be checked.
            return "it does not fit the question's `response_schema`"
    try:
        if check_type:
            check_type(answer)
    except Invalid as error:
        if error.reason is not Reason.SCHEMA_VIOLATION:
            raise
        return error.message.partition(". ")[0]
    return ""
