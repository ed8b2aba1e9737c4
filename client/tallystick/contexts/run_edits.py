"""`Agent.edit_context` and `Agent.read_context`: the recorded calls of a workflow on a shared context.

    refresh the replica in a turn -> call the function -> store its update in a note -> send it -> store the result

A later execution that finds the note sends the same update, which a document takes only once. The function is called
again only if the nodes will never have that update. A writer id is used again only after its update is acknowledged,
so no two updates that leave a worker have the same ids.

The nodes merge an update only in its turn. If that has ended and a node that is out of reach may have the update, it
must not be made again, so it is sent without a turn. Its note says so first, or a later worker could make it again.
"""

from __future__ import annotations

import asyncio
import base64
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Final, cast
from weakref import WeakKeyDictionary

from tallystick._client_state.calls import ClientCalls
from tallystick._model.digests import digest_of
from tallystick._model.json import JSON, check_text
from tallystick._model.log import Consistency
from tallystick._util.context_variables import setting
from tallystick.contexts.edit_functions import deep_digest, input_digests, name_of
from tallystick.contexts.registry import Contexts
from tallystick.contexts.run_replica import BACKUP_PAUSE_S, Draft, RunReplica
from tallystick.contexts.views.edit_record import RECORD, EditRecord, refused
from tallystick.contexts.writer_ids import WriterIdClient
from tallystick.errors import Conflict, Invalid, NotFound, Reason, Refused, TallystickError, Undecided
from tallystick.runs.call import Call
from tallystick.runs.call_identity.identity import EDIT_CONTEXT, READ_CONTEXT
from tallystick.runs.call_identity.implicit_inputs import differing
from tallystick.runs.notes import EDIT, Note, Notes
from tallystick.runs.refusals import refuse
from tallystick.runs.retry import is_ordinary, mark_ordinary
from tallystick.runs.run import on_loop
from tallystick.runs.scope import CURRENT, Scope
from tallystick.runs.threads import POOL_TASK
from tallystick.v1 import context_pb2
from tallystick.workflows.claim_table import claims_agent, current_claims
from tallystick.workflows.execution import Execution
from tallystick.workflows.used_contexts import has_used, record_use

KEPT_REPLICAS: Final = 32
"""A client keeps the replicas of this many contexts between the calls of its runs."""

_ATTEMPTS: Final = 5
"""One call makes at most this many updates, if the nodes refuse them or their turns end."""
_PATIENCE_S: Final = 45.0
"""The time limit of a request. It outlasts a compaction, even one whose node has died."""
_END_TURN_S: Final = 2.0
"""The time limit for ending a turn that has no update."""

_functions: Final[WeakKeyDictionary[Scope, dict[str, str]]] = WeakKeyDictionary()
"""For each scope, the name or text of the function that has used a key."""


class RunEdits:
    """Makes these calls for all runs of one client. The calls for one context take turns."""

    def __init__(self, calls: ClientCalls, contexts: Contexts, namespace: str) -> None:
        self._calls, self._contexts, self._namespace = calls, contexts, namespace
        self._writers, self._holder = WriterIdClient(calls), calls.runtime.new_key()
        self._replicas: dict[str, RunReplica] = {}
        self._unconfirmed: WeakKeyDictionary[Notes, dict[Note, None]] = WeakKeyDictionary()

    async def read(self, execution: Execution, name: str, key: str) -> dict[str, JSON]:
        """Return the content of a context. See `Agent.read_context`."""
        check_text(context=name)

        async def current() -> JSON:
            async with self._turn(name):
                await self._settle(execution, name)
                replica = self._take_replica(name)
                await replica.refresh(_PATIENCE_S)
                await record_use(execution, name, replica.info.guid)
                _, content = replica.edit(Draft.to_json)
                self._keep_replica(name, replica)
            return content

        async def make(call: Call) -> JSON:
            return await execution.run.replay.keep(call, await current())

        async def in_step() -> JSON:
            async with execution.control.calling(scope):
                return await current()

        scope = cast("Scope", CURRENT.get())
        if not scope.may_suspend:  # Each attempt at a step reads again, as it does with the agent's own state.
            content = await on_loop(execution.run.loop, in_step)
        else:
            if key == "" and not scope.inside:
                _check_no_lost_claim(execution, name)
            content = await execution.run.call(scope, READ_CONTEXT, [name, key], make)
        execution.context_reads.note(name, content)
        return cast("dict[str, JSON]", content)

    async def edit(self, execution: Execution, name: str, function: Callable[[Draft], object], key: str) -> JSON:
        """Edit a context once, and return the function's result. See `Agent.edit_context`."""
        check_text(context=name)
        if not callable(function):
            raise Invalid("agent.edit_context needs a function that gets the context", metadata={"field": "function"})
        scope, replay = cast("Scope", CURRENT.get()), execution.run.replay
        label, is_in_pool = name_of(function, by_text=key == ""), POOL_TASK.get() is not None
        identity: list[JSON] = [name, label, key]
        if key == "":
            _check_needs_no_key(scope, name, label)
            _check_no_lost_claim(execution, name)
            identity += input_digests(function, as_identity=True).values()
        elif scope.inside or label == "<lambda>":
            _check_own_key(scope, digest_of(identity), name, name_of(function))

        def watched(draft: Draft) -> object:
            before = input_digests(function)
            result = function(draft)
            if changed := differing(before, input_digests(function)):
                error = Invalid(
                    f"the function of agent.edit_context in workflow {execution.run.workflow} changed "
                    f"{', '.join(changed)}. A replay skips the function and would lose that change. Return the value"
                    + (". If another thread has made the change, give the function a copy" if is_in_pool else "")
                )
                raise refused(error) if is_in_pool else error
            cast("EditRecord", RECORD.get()).finish()
            return result

        def make(call: Call) -> Awaitable[JSON]:
            async def effect(effect_key: str) -> JSON:
                del effect_key
                # A pause of the agent waits for the block, so it never holds up the turns of other runs.
                async with execution.gate.step(may_join=True), self._turn(name):
                    return await self._edit_once(execution, scope, digest_of(call.name), name, watched)

            return replay.store(call, effect)

        given = "" if key == "" else digest_of([name_of(function), *input_digests(function).values()])
        owner = deep_digest(function) if key == "" else ""
        result = await execution.run.call(scope, EDIT_CONTEXT, identity, make, target=name, given=given, owner=owner)
        if result is not None:  # It may be a newer value.
            execution.context_reads.forget(name)
        return result

    async def _edit_once(
        self, execution: Execution, scope: Scope, key: str, name: str, function: Callable[[Draft], object]
    ) -> JSON:
        notes = execution.run.replay.notes
        await self._settle(execution, name, but=(note := notes.get(EDIT, key)))
        if note is not None and await self._send(notes, note, may_repeat=True) is None:
            return cast("JSON", note.value["result"])
        reads = execution.context_reads
        if reads.own_values is None:
            reads.own_values = {each for note in notes.of_kind(EDIT) for each in note.value.get("values", ())}
        for _ in range(_ATTEMPTS):
            replica = await self._replica_to_edit(execution, name)
            replica.take_writer(self._writers.take_kept(name))
            unused = replica.kept_writer()
            try:
                with setting(RECORD, record := EditRecord(scope, name, reads.content_of(name), reads.own_values)):
                    update, result = replica.edit(function)
                await _check_opened_tasks(execution, replica.info.guid, record)
            except Exception:
                self._writers.keep(name, unused)
                await self._end_turn(name, replica)
                raise
            refusal = None
            if update:
                request = context_pb2.EditForRunRequest(
                    guid=replica.info.guid, epoch=replica.info.epoch, writer=replica.writer, update=update
                )
                request.turn, request.end_clock = replica.turn, replica.kept_writer().clock
                value: dict[str, JSON] = {"context": name, "request": _as_text(request), "result": result}
                if record.new_values:
                    value["values"] = [*record.new_values]
                refusal = await self._send(notes, notes.add(EDIT, key, value), may_repeat=False)
            else:
                await self._end_turn(name, replica)
            if refusal is None:
                reads.own_values.update(record.new_values)
                self._writers.keep(name, replica.kept_writer())
                self._keep_replica(name, replica)
                return result
        raise cast("Refused", refusal)

    async def _settle(self, execution: Execution, name: str, but: Note | None = None) -> None:
        """Send the updates of interrupted calls. They may be on their way, and must not arrive after a later call."""
        notes, calls = execution.run.replay.notes, execution.run.replay.stored.by_name
        if notes not in self._unconfirmed:
            finished = {each.id for each in calls.values() if each.step and each.step.is_completed}
            self._unconfirmed[notes] = {note: None for note in notes.of_kind(EDIT) if note.key not in finished}
        for note in list(self._unconfirmed[notes]):
            if note.value["context"] == name and note is not but and notes.get(EDIT, note.key) is note:
                try:
                    await self._send(notes, note, may_repeat=True)
                except (NotFound, Undecided) as error:  # Only an outage concerns the later call.
                    if isinstance(error, Undecided) and not is_ordinary(error):
                        raise
                self._unconfirmed[notes].pop(note, None)

    async def _replica_to_edit(self, execution: Execution, name: str) -> RunReplica:
        """Return a fresh replica, in a turn. A missing context is created, unless this run has used it."""
        replica = self._take_replica(name)
        try:
            await replica.refresh(_PATIENCE_S, turn_holder=self._holder)
        except NotFound:
            edits = execution.run.replay.notes.of_kind(EDIT)
            if has_used(execution, name) or any(note.value["context"] == name for note in edits):
                raise
            await self._contexts.create(name, exist_ok=True)
            await replica.refresh(_PATIENCE_S, turn_holder=self._holder)
        await record_use(execution, name, replica.info.guid)
        return replica

    async def _send(self, notes: Notes, note: Note, *, may_repeat: bool) -> Refused | None:
        """Store a note, and send its update until a majority has it. Return the refusal if no node will ever have it.

        Raises:
            NotFound: the context was deleted.
            Undecided: the update was refused, but an earlier attempt may have stored it.
        """
        self._unconfirmed[notes][note] = None
        try:
            await notes.write()
        except Refused:  # The result can't be stored, and every later call would try that again.
            if not may_repeat:
                notes.withdraw([note])
            raise
        name, retry = note.value["context"], self._calls.retry(_PATIENCE_S)
        request = context_pb2.EditForRunRequest(
            context=self._ref(name), actor=self._calls.actor, time_unix_ms=self._calls.runtime.unix_ms()
        )
        stored = context_pb2.EditForRunRequest.FromString(base64.b64decode(note.value["request"], validate=True))
        request.MergeFrom(stored)
        try:
            answer = await self._calls.change(lambda node: node.contexts.EditForRun, request, retry)
            while answer.outcome == context_pb2.RUN_EDIT_OUTCOME_DELAYED:
                await asyncio.sleep(BACKUP_PAUSE_S)
                may_repeat, retry = True, self._calls.retry(_PATIENCE_S)
                answer = await self._calls.change(lambda node: node.contexts.EditForRun, request, retry)
        except NotFound:
            raise
        except Refused as error:
            if may_repeat or retry.maybe_applied:
                raise _undecided(name, error.message) from error
            refusal = error
        else:
            if answer.outcome == context_pb2.RUN_EDIT_OUTCOME_STORED:
                del self._unconfirmed[notes][note]
                return None
            if answer.outcome == context_pb2.RUN_EDIT_OUTCOME_LATE and (may_repeat or retry.maybe_applied):
                stored.ClearField("turn")
                del self._unconfirmed[notes][note]
                notes.replace(EDIT, note.key, {**note.value, "request": _as_text(stored)})
                return await self._send(notes, cast("Note", notes.get(EDIT, note.key)), may_repeat=True)
            if answer.outcome not in (context_pb2.RUN_EDIT_OUTCOME_OUTDATED, context_pb2.RUN_EDIT_OUTCOME_LATE):
                raise _undecided(name, "the node no longer has the history that the edit belongs to")
            refusal = Conflict(
                f"context {name!r} was compacted during the edit, or the edit took longer than its turn",
                reason=Reason.EPOCH_CONFLICT,
                advice="Nothing was changed. Let the function only edit, and repeat the call.",
            )
        del self._unconfirmed[notes][note]
        await notes.forget([note])
        return refusal

    async def _end_turn(self, name: str, replica: RunReplica) -> None:
        if replica.turn:
            request = context_pb2.EditForRunRequest(
                context=self._ref(name), actor=self._calls.actor, guid=replica.info.guid, turn=replica.turn
            )
            with suppress(TallystickError):  # It also ends by itself.
                await self._calls.change(lambda node: node.contexts.EditForRun, request, self._calls.retry(_END_TURN_S))

    @asynccontextmanager
    async def _turn(self, name: str) -> AsyncGenerator[None]:
        async with self._calls.running_steps.hold((EDIT, name)):
            yield

    def _take_replica(self, name: str) -> RunReplica:
        return self._replicas.pop(name, None) or RunReplica(self._calls, self._ref(name))

    def _keep_replica(self, name: str, replica: RunReplica) -> None:
        self._replicas[name] = replica
        if len(self._replicas) > KEPT_REPLICAS:
            del self._replicas[next(iter(self._replicas))]

    def _ref(self, name: str) -> context_pb2.ContextRef:
        return context_pb2.ContextRef(namespace=self._namespace, name=name)


async def _check_opened_tasks(execution: Execution, guid: bytes, record: EditRecord) -> None:
    """Refuse an edit that opens a task which nobody could claim."""
    for board, tasks in record.opened.items():
        finished: list[str] = []
        with suppress(Refused):  # A lead needn't have the right to read the claims.
            log = execution.store.calls.client.agent(claims_agent(guid, board))
            claims = await current_claims(await log.get_state(consistency=Consistency.LINEARIZABLE), None)
            finished = [task for task in tasks & claims.keys() if claims[task].is_finished]
        if finished:
            error = Conflict(
                f"an edit opens the task {min(finished)!r} on the board {board!r}, but its claim is finished, so "
                "nobody could claim it",
                reason=Reason.TASK_CLAIMED,
                metadata={"task": min(finished)},
                advice="Give a recurring task a new name each time, or free it first with `tallystick context reopen`.",
            )
            await refuse(record.scope, error)


def _check_needs_no_key(scope: Scope, name: str, label: str) -> None:
    if scope.inside:  # Other values can mean another edit, or the same one with a model's new answer.
        raise Invalid(
            f"an edit of context {name!r} in a step, tool or graph node needs a `key`, by which a later attempt "
            'recognizes it. Pass one that says what the edit is for, such as key="summary" or the id of an item'
        )
    if label == "<lambda>":
        raise Invalid(
            f"a replay could not recognize the lambda that edits context {name!r}, because it has no source file "
            "or shares its line with another lambda. Give the edit a `key`, or write the function with `def`"
        )


def _check_no_lost_claim(execution: Execution, name: str) -> None:
    if execution.run.replay.lost_tasks:
        raise Invalid(
            f"run {execution.id!r} has lost a task before its retry, so a read or an edit of context {name!r} without "
            "a `key` could be taken for one that it made for that task. Start a new run. To let such a retry "
            "continue in future, pass the task as the `key` of these calls"
        )


def _check_own_key(scope: Scope, digest: str, name: str, text: str) -> None:
    """Refuse a key that a step uses twice, or that two lambdas use. One whose text is unknown counts as another."""
    texts = _functions.setdefault(scope, {})
    if digest in texts and scope.inside:
        raise Invalid(
            f"a step, tool or graph node edits context {name!r} twice with the same `key`, so a later attempt could "
            "take one edit for the other. Give each a `key` of its own"
        )
    if digest in texts and (texts[digest] != text or text == "<lambda>"):
        raise Invalid(
            f"two lambdas edit context {name!r} with the same `key`, so a replay could take one for the other. "
            "Give the one that you have added a key of its own"
        )
    texts[digest] = text


def _as_text(request: context_pb2.EditForRunRequest) -> str:
    return base64.b64encode(request.SerializeToString()).decode()


def _undecided(name: str, why: str) -> Undecided:
    error = Undecided(
        f"an edit of context {name!r} may have been stored, and cannot be sent again: {why}",
        metadata={"context": name},
        advice="Read the context to see whether it has the edit.",
    )
    mark_ordinary(error)  # The workflow gets it, since another worker would do no better.
    return error
