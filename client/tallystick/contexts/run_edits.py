"""`Agent.edit_context` and `Agent.read_context`: the recorded calls of a workflow on a shared context.

    refresh the replica -> call the function -> store its update in a note -> send it -> store the result

A later execution that finds the note sends the same update, which a document takes only once. The function is called
again only if the nodes will never have that update. A writer id is used again only after its update is acknowledged,
so no two updates that leave a worker have the same ids.
"""

from __future__ import annotations

import asyncio
import base64
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Final, cast
from weakref import WeakKeyDictionary

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON, check_text
from tallystick._model.log import Consistency
from tallystick._shared.calls import ClientCalls
from tallystick._util.context_variables import setting
from tallystick.contexts.edit_functions import deep_digest, input_digests, name_of
from tallystick.contexts.registry import Contexts
from tallystick.contexts.run_replica import BACKUP_PAUSE_S, Draft, RunReplica
from tallystick.contexts.unread_changes import own_values, warn_of_overlaps, warn_of_unread_changes
from tallystick.contexts.views.edit_record import RECORD, EditRecord
from tallystick.contexts.writer_ids import WriterIdClient
from tallystick.errors import Conflict, Invalid, NotFound, Reason, Refused, Undecided
from tallystick.runs.call import Call
from tallystick.runs.identity import EDIT_CONTEXT, READ_CONTEXT
from tallystick.runs.notes import EDIT, Note, Notes
from tallystick.runs.pitfalls import differing, warn_once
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
"""One call makes at most this many updates, if the nodes refuse them."""
_PATIENCE_S: Final = 45.0
"""The time limit of a request. It outlasts a compaction, even one whose node has died."""

_functions: Final[WeakKeyDictionary[Scope, dict[str, str]]] = WeakKeyDictionary()
"""For each scope, the name or text of the function that has used a key."""


class RunEdits:
    """Makes these calls for all runs of one client. The calls for one context take turns."""

    def __init__(self, calls: ClientCalls, contexts: Contexts, namespace: str) -> None:
        self._calls, self._contexts, self._namespace = calls, contexts, namespace
        self._writers = WriterIdClient(calls)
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
            cast("EditRecord", RECORD.get()).read_new_values()
            if changed := differing(before, input_digests(function)):
                problem = (
                    f"the function of agent.edit_context in workflow {execution.run.workflow} changed "
                    f"{', '.join(changed)}. A replay skips the function and would lose that change. Return the value"
                )
                if not is_in_pool:  # Otherwise another thread may have made the change.
                    raise Invalid(problem)
                warn_once(problem)
            return result

        def make(call: Call) -> Awaitable[JSON]:
            async def effect(effect_key: str) -> JSON:
                del effect_key
                # A pause of the agent waits for the block, so it never holds up the turns of other runs.
                async with execution.gate.step(may_join=True), self._turn(name):
                    return await self._edit_once(execution, digest_of(call.name), name, watched)

            return replay.store(call, effect)

        given = "" if key == "" else digest_of([name_of(function), *input_digests(function).values()])
        owner = deep_digest(function) if key == "" else ""
        result = await execution.run.call(scope, EDIT_CONTEXT, identity, make, target=name, given=given, owner=owner)
        if result is not None:  # It may be a newer value.
            execution.context_reads.forget(name)
        return result

    async def _edit_once(self, execution: Execution, key: str, name: str, function: Callable[[Draft], object]) -> JSON:
        notes = execution.run.replay.notes
        await self._settle(execution, name, but=(note := notes.get(EDIT, key)))
        if note is not None and await self._send(notes, note, may_repeat=True) is None:
            return cast("JSON", note.value["result"])
        for _ in range(_ATTEMPTS):
            replica = await self._replica_to_edit(execution, name)
            replica.take_writer(self._writers.take_kept(name))
            unused = replica.kept_writer()
            try:
                with setting(RECORD, record := EditRecord(keeps_replacements=name in execution.context_reads)):
                    update, result = replica.edit(function)
            except Exception:
                self._writers.keep(name, unused)
                raise
            await _warn_of_vain_edits(execution, replica.info.guid, record, result)
            refusal = None
            if update:
                request = context_pb2.EditForRunRequest(
                    guid=replica.info.guid, epoch=replica.info.epoch, writer=replica.writer, update=update
                )
                stored = base64.b64encode(request.SerializeToString()).decode()
                value: dict[str, JSON] = {"context": name, "request": stored, "result": result}
                if replacements := [*record.replacements.values()]:
                    warn_of_unread_changes(execution, name, replacements)
                    value["values"] = [*own_values(name, replacements)]
                note = notes.add(EDIT, key, value)
                refusal = await self._send(notes, note, may_repeat=False)
            if refusal is None:
                self._writers.keep(name, replica.kept_writer())
                if update and record.rewritten_roots:
                    await warn_of_overlaps(notes, name, replica, record.rewritten_roots)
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
        """Return a fresh replica. A missing context is created, unless this run has used it, so it was deleted."""
        replica = self._take_replica(name)
        try:
            await replica.refresh(_PATIENCE_S)
        except NotFound:
            edits = execution.run.replay.notes.of_kind(EDIT)
            if has_used(execution, name) or any(note.value["context"] == name for note in edits):
                raise
            await self._contexts.create(name, exist_ok=True)
            await replica.refresh(_PATIENCE_S)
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
        request.MergeFromString(base64.b64decode(note.value["request"], validate=True))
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
            if answer.outcome != context_pb2.RUN_EDIT_OUTCOME_OUTDATED:
                raise _undecided(name, "the node no longer has the history that the edit belongs to")
            refusal = Conflict(f"context {name!r} was compacted during the edit", reason=Reason.EPOCH_CONFLICT)
        del self._unconfirmed[notes][note]
        await notes.forget([note])
        return refusal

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


async def _warn_of_vain_edits(execution: Execution, guid: bytes, record: EditRecord, result: JSON) -> None:
    """Call this before the edit is sent, since others may finish its tasks at once."""
    notes = execution.run.replay.notes
    for root in record.roots_with_lost_changes(result):
        notes.warn(
            f"the function of agent.edit_context has changed a value that it had read from {root!r}. That value is a "
            "copy, so the context doesn't have the change. Write the value back, with `set` or an assignment"
        )
    for board, tasks in record.opened.items():
        with suppress(Refused):  # A lead needn't have the right to read the claims.
            log = execution.store.calls.client.agent(claims_agent(guid, board))
            claims = await current_claims(await log.get_state(consistency=Consistency.LINEARIZABLE), None)
            if any(claims[task].is_finished for task in tasks & claims.keys()):
                notes.warn(
                    f"an edit has opened a task on the board {board!r} whose name belongs to a finished task, so "
                    "nobody can claim it. Give a recurring task a new name each time, such as one with the date. "
                    "`tallystick context reopen` frees a finished task"
                )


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


def _undecided(name: str, why: str) -> Undecided:
    error = Undecided(
        f"an edit of context {name!r} may have been stored, and cannot be sent again: {why}",
        metadata={"context": name},
        advice="Read the context to see whether it has the edit.",
    )
    mark_ordinary(error)  # The workflow gets it, since another worker would do no better.
    return error
