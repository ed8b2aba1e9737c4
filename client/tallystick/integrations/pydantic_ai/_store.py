"""The records of conversations. A conversation has two agents, which each write changes in one transaction.

- `conversations/ID` has the entries (`_entries.py`), and at `/head` the record and the name of the second agent.
- `records/SCOPE/RANDOM` has a copy of the record, so that a listing reads one scope and no messages.

A write is refused if the second agent is missing. `expected_seq` alone is not enough: a later conversation with the
same id repeats its seqs.
"""

from __future__ import annotations

import dataclasses
import secrets
import uuid
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, aclosing, contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, NamedTuple, cast

import pydantic
from pydantic_ai import AgentRunResult, Conversation
from pydantic_ai.conversation_store import (
    ConversationConflict,
    ConversationDetails,
    ConversationEntry,
    ConversationRecord,
    ConversationStore,
)
from pydantic_ai.result import StreamedRunResult

from tallystick import ops
from tallystick._client import Client
from tallystick._connection.calls import SANDBOX
from tallystick._model.json import JSON
from tallystick._model.log import Operation
from tallystick._model.names import NAME_CHARS, quote
from tallystick._warnings import WarningCode
from tallystick.errors import Conflict, NotFound, Reason
from tallystick.integrations._adapter.loop import SCOPES_WITH_LOOPS, model_output_digest
from tallystick.integrations._stores.attempts import read_and_write
from tallystick.integrations._stores.connection import Connected, Connection, Store
from tallystick.integrations._stores.values import pack, redacted_for_run, unpack, unpack_all
from tallystick.integrations.pydantic_ai._cut_turns import last_cut, save_rest, was_cut
from tallystick.integrations.pydantic_ai._entries import Histories, Row, additions, has_entry, to_entries, to_row
from tallystick.integrations.pydantic_ai._inserted_turns import (
    OtherTurnError,
    durable_replies,
    save_inserted,
    save_late,
    skip_if_saved,
)
from tallystick.integrations.pydantic_ai._unsaved import IN_TURNS, ON_SAVE, warning_if_unsaved, withdraw_finished
from tallystick.runs.call_identity.identity import call_digest
from tallystick.runs.scope import CURRENT, Scope, outside_runs

# Of a list, since a dataclass takes no configuration. Bytes are treated as in Pydantic AI's messages.
_RECORDS: Final = pydantic.TypeAdapter(
    list[ConversationRecord],
    config=pydantic.ConfigDict(defer_build=True, ser_json_bytes="base64", val_json_bytes="base64"),
)
_RANDOM_CHARS: Final = 24
_NO_SCOPE: Final = "0@none"  # `quote` makes this of no text
_READ, _SAVE = "conversation/read", "conversation/save"
_OTHER_ANSWER: Final = (
    "an agent has given another answer than the one that its conversation keeps for this turn. Check which of them "
    "the user has got, and correct the conversation if necessary"
)
_TO_RECORD: Final[ContextVar[dict[str, Scope]]] = ContextVar("tallystick_conversation_calls")
"""The calls that the current `load` or `save` has yet to record in a run."""


class _Head(NamedTuple):
    record: ConversationRecord
    listed_as: str
    seq: int


class TallystickConversationStore(Connected, ConversationStore):
    """A `ConversationStore` of Pydantic AI. A save stores its messages and its record together, or neither.

    Deleting a conversation deletes its messages; forks have copies of their own. Every method may raise `Unavailable`
    (nothing happened), and a write `Undecided` (it may have been applied: load the conversation to see).

    Conversation ids and scopes can be any text, and bytes in a tool's result come back as bytes.

    Example:
        store = TallystickConversationStore("./agents")
        conversation = await store.load("ann") or Conversation(conversation_id="ann")
        await store.save(await agent.run("Hello", conversation=conversation))

    Args:
        store: a folder, addresses, or a client; None: as for `tallystick.connect`.
        prefix: the names of the store's agents begin with it.

    Raises:
        Invalid: an address is not valid, or `namespace` is not that of the client.
    """

    def __init__(self, store: Store = None, *, namespace: str | None = None, prefix: str = "pydantic-ai/") -> None:
        self._connection = Connection(store, namespace=namespace, prefix=prefix)
        self._conversations = prefix + "conversations/"
        self._records = prefix + "records/"
        self._histories = Histories(self._conversations)

    async def load(self, conversation_id: str, **options: Any) -> Conversation | None:
        """Return a conversation, or None. The replay of a workflow gets it as it was the first time."""
        with _recording():
            return await super().load(conversation_id, **options)

    async def save(
        self, conversation: Conversation | AgentRunResult[Any] | StreamedRunResult[Any, Any], **options: Any
    ) -> list[ConversationEntry]:
        """Store the new messages, and return their entries. The replay of a workflow doesn't store them again.

        If a retry puts a durable turn in front of one that the run has saved, the new turn is appended.

        Raises:
            ConversationConflict: the conversation was saved or deleted since it was loaded.
            UserError: the result of `run_stream` hasn't been read to its end.
        """
        if isinstance(conversation, StreamedRunResult):
            conversation = conversation.result
        turn = conversation.conversation if isinstance(conversation, AgentRunResult) else conversation
        for note_save in ON_SAVE.get():
            note_save(turn)
        if (caller := CURRENT.get()) is None or caller not in SCOPES_WITH_LOOPS:
            with _recording():
                entries = await super().save(conversation, **options)
            withdraw_finished(turn.conversation_id, turn.messages)  # A step may save its workflow's turn.
            return entries
        with warning_if_unsaved(caller, turn):
            if was_cut(caller, turn):
                messages = turn.messages[turn.new_message_index :]
                return await save_rest(caller, self, turn, messages, options.get("scope"))
            if await skip_if_saved(caller, self, turn, options.get("scope")):
                return []
            try:
                with _recording():
                    return await super().save(conversation, **options)
            except OtherTurnError:
                return await save_inserted(caller, self, turn, options.get("scope"))
            except ConversationConflict:
                if isinstance(conversation, Conversation) or (caller, turn.conversation_id) not in IN_TURNS.get():
                    raise
            return await save_late(self, turn, options.get("scope"))

    def turn(self, conversation_id: str, *, scope: str | None = None) -> AbstractAsyncContextManager[Conversation]:
        """Load or begin a conversation for one run of an agent, and save that run at the end of the block.

        This needs Pydantic AI 2.82. To keep other messages than the agent's, call `save` in the block, which then
        leaves out the runs before that call. An error after the agent's end saves nothing.

        Pass the agent `conversation=`. If the block's agents have all run in other conversations, as they do with an
        empty `message_history`, its end raises `Invalid` with the reason `NOT_RECORDED`.

        If a workflow's turn is cancelled, times out or exceeds its usage limits after a tool call, it is saved as far
        as it got, in `scope`. The same holds if its model fails with an error that `tallystick.is_transient` accepts.
        A complete answer that has used up a budget is saved too, unless a hook or validator could change it.

        If the run is cancelled during the first model call, the prompt is saved. If the agent has a hook that wraps the
        run, a node or the request, that hook may still be checking the prompt, so the run gets a warning instead.

        If another turn was saved meanwhile, a workflow appends this one. It still conflicts after a
        deletion, if deferred tool calls lie between the turns, or if this one has rewritten the history.

        A retried turn keeps the history that it had loaded. If another turn has been saved since and this one calls a
        tool, the run gets a warning. It is held before a call that the other turn has made too.
        Neither is checked if the run itself has begun later turns, as a batch does.

        Don't use `capture_run_conversation` together with this block. Elsewhere, use it inside the workflow, since it
        captures nothing around a worker.

        Example:
            async with store.turn("ann") as conversation:
                result = await bot.run(text, conversation=conversation)
        """
        from tallystick.integrations.pydantic_ai._turns import open_turn

        def digests(caller: Scope) -> list[str]:
            identity = self._identity(caller, conversation_id)
            return [call_digest(label, caller.identity, identity) for label in (_READ, _SAVE)]

        return open_turn(self, conversation_id, scope, digests)

    async def read_record(self, conversation_id: str) -> ConversationRecord | None:
        """Return the record of a conversation; None if there is none."""
        copies, name = _copies(), self._name(conversation_id)
        if copies is not None and name in copies:
            return _load(copies[name]) if copies[name] else None
        if (scope := _TO_RECORD.get({}).pop(_READ, None)) is None:
            head = await self._connection.call(partial(self._head, conversation_id))
            return head.record if head else None

        async def read(_key: str) -> JSON:
            return _dump(record) if (record := await self.read_record(conversation_id)) else None

        text = await scope.run.record(scope, _READ, self._identity(scope, conversation_id), read)
        if copies is not None:
            copies[name] = text
        if text is None:
            return None
        self._remember(record := _load(text))
        return record

    async def read_records(self, *, scope: str | None = None, limit: int | None = None) -> list[ConversationRecord]:
        """Return the records of a scope, or all, most recently saved first; at most `limit`."""
        records = await self._connection.call(partial(self._read_records, scope))
        records = sorted(records, key=lambda record: record.updated_at.timestamp(), reverse=True)[:limit]
        for record in reversed(records):
            self._remember(record)
        return records

    async def read_history(self, head_id: str | None, *, limit: int | None = None) -> list[ConversationEntry]:
        """Return the entries up to `head_id`, oldest first, or only the last `limit` of them.

        Unless this object has read the id in a record, the nodes search all conversations for it.

        Raises:
            KeyError: no conversation has this entry.
        """
        if head_id is None or (limit is not None and limit <= 0):
            return []
        if (copies := _copies()) and (newest := copies.get(f"entry {head_id}")):
            earlier = await self.read_history(newest[0].parent_id)
            return [*earlier, *to_entries(newest)][-(limit or 0) :]
        rows = await self._connection.call(lambda client: self._histories.read(client, head_id, limit))
        if rows is None:
            raise KeyError(head_id)
        return to_entries(rows)

    async def read_entry(self, entry_id: str) -> ConversationEntry:
        """Return one entry, found as by `read_history`.

        Raises:
            KeyError: no conversation has this entry.
        """
        return (await self.read_history(entry_id, limit=1))[0]

    async def write_record(
        self,
        record: ConversationRecord,
        *,
        new_entries: Sequence[ConversationEntry] = (),
        expected_revision: str | None,
    ) -> None:
        """Store a record with its new entries, all or none. A stored record's title and metadata are kept.

        Raises:
            ConversationConflict: the stored revision is not `expected_revision` (None: there is no record), or the
                history continues from an entry that no conversation has any more.
            QuotaExceeded: the conversation has 16 MiB, not counting saves above 64 KiB.
        """
        if (copies := _copies()) is not None:
            copies[self._name(record.conversation_id)], rows = _dump(record), [to_row(each) for each in new_entries]
            copies |= {f"entry {row.id}": rows[: at + 1] for at, row in enumerate(rows)}
            return
        if (scope := _TO_RECORD.get({}).pop(_SAVE, None)) is None:
            rows = [to_row(entry) for entry in new_entries]
            await self._change(record.conversation_id, partial(self._write_record, record, rows, expected_revision))
            return
        name, answer = self._name(record.conversation_id), _answer_digest(new_entries)
        replies = durable_replies(scope, [each.message for each in new_entries])

        async def is_written(client: Client) -> bool:
            if new_entries:
                return await has_entry(client, name, new_entries[0].id)
            head = await self._head(record.conversation_id, client)
            return head is not None and head.record.revision == record.revision

        async def write(key: str) -> JSON:
            _derive_ids(key, record, new_entries)
            if not await self._connection.call(is_written):
                await self.write_record(record, new_entries=new_entries, expected_revision=expected_revision)
            return {"key": key, "answer": answer, "replies": [*replies]}

        stored = await scope.run.record(scope, _SAVE, self._identity(scope, record.conversation_id), write)
        receipt = stored if isinstance(stored, dict) else {"key": stored}  # Earlier versions stored only the key.
        saved = receipt.get("replies", receipt.get("inputs", replies))  # 0.4.0 stored them as the keys of a dict.
        if not {*replies}.issubset(cast("Iterable[str]", saved)):
            raise OtherTurnError(record.conversation_id)
        _derive_ids(str(receipt["key"]), record, new_entries)
        if answer and receipt.get("answer") not in (None, answer):
            scope.run.replay.notes.warn(_OTHER_ANSWER, code=WarningCode.CONVERSATION_DIFFERS)

    async def write_details(
        self,
        conversation_id: str,
        details: ConversationDetails,
        *,
        expected_revision: str,
        expected: ConversationDetails | None = None,
    ) -> ConversationRecord:
        """Change the title, the metadata or both, and return the record. Its revision stays.

        Raises:
            ConversationConflict: no record has `expected_revision` and the values in `expected`.
            NotImplementedError: a key is neither `title` nor `metadata`.
        """
        expected = expected or {}
        if unknown := {*details, *expected} - {"title", "metadata"}:
            raise NotImplementedError(f"this store has no details named {sorted(unknown)}")

        async def attempt(client: Client) -> ConversationRecord:
            head = await self._expect(conversation_id, expected_revision, client)
            if any(getattr(head.record, key) != value for key, value in expected.items()):
                raise ConversationConflict(conversation_id)
            record = dataclasses.replace(head.record, **details)
            await self._commit(client, head, record, [])
            return _load(_dump(record))

        return await self._change(conversation_id, attempt)

    async def delete_record(self, conversation_id: str, *, expected_revision: str) -> None:
        """Delete a conversation with its entries and its history.

        Raises:
            ConversationConflict: no record has `expected_revision`.
        """

        async def attempt(client: Client) -> None:
            head = await self._expect(conversation_id, expected_revision, client)
            async with client.transaction() as team:
                team.agent(self._name(conversation_id), expected_seq=head.seq).delete()
                team.agent(head.listed_as).delete()

        await self._change(conversation_id, attempt)

    async def _change[T](self, conversation_id: str, attempt: Callable[[Client], Coroutine[object, None, T]]) -> T:
        # A refused write is no `ConversationConflict` yet: the other writer may have changed only the title.
        name = self._name(conversation_id)
        return await self._connection.call(lambda client: read_and_write(name, partial(attempt, client)))

    def _name(self, conversation_id: str) -> str:
        return self._conversations + quote(conversation_id, max_chars=NAME_CHARS - len(self._conversations))

    def _identity(self, scope: Scope, conversation_id: str) -> JSON:
        """The count starts again after a turn that was cut off, since one execution may get further than another."""
        name, cut = self._name(conversation_id), last_cut(scope, conversation_id)
        return [name, cut] if cut else name

    def _scope_prefix(self, scope: str | None) -> str:
        max_chars = NAME_CHARS - len(self._records) - 1 - _RANDOM_CHARS
        return f"{self._records}{_NO_SCOPE if scope is None else quote(scope, max_chars=max_chars)}/"

    def _remember(self, record: ConversationRecord) -> None:
        self._histories.remember(self._name(record.conversation_id), [*record.branches, record.head_id])

    async def _head(self, conversation_id: str, client: Client) -> _Head | None:
        try:
            snapshot = await client.agent(self._name(conversation_id)).read(path="/head")
        except NotFound:
            return None
        head = cast("dict[str, Any]", snapshot.state)
        record = _load(await unpack(client, head["record"]))
        self._remember(record)
        return _Head(record, head["listed_as"], snapshot.seq)

    async def _expect(self, conversation_id: str, revision: str, client: Client) -> _Head:
        head = await self._head(conversation_id, client)
        if head is None or head.record.revision != revision:
            raise ConversationConflict(conversation_id)
        return head

    async def _read_records(self, scope: str | None, client: Client) -> list[ConversationRecord]:
        prefix = self._records if scope is None else self._scope_prefix(scope)
        async with aclosing(client.states(prefix=prefix, path="/record")) as agents:
            stored = [agent.state async for agent in agents]
        return [_load(text) for text in await unpack_all(client, stored)]

    async def _write_record(
        self, record: ConversationRecord, rows: list[Row], expected_revision: str | None, client: Client
    ) -> None:
        head = None
        if expected_revision is not None:
            head = await self._expect(record.conversation_id, expected_revision, client)
            record = dataclasses.replace(record, title=head.record.title, metadata=head.record.metadata)
        copied = await self._rows_to_copy(client, head, record, rows)
        try:
            await self._commit(client, head, record, await additions(client, copied + rows))
        except Conflict as error:
            if head is None and error.reason is Reason.SEQ_CONFLICT:
                raise ConversationConflict(record.conversation_id) from None
            raise

    async def _rows_to_copy(
        self, client: Client, head: _Head | None, record: ConversationRecord, rows: list[Row]
    ) -> list[Row]:
        """Return the entries of other conversations that the record's history continues from, as a fork's does."""
        needed = {record.head_id, *(row.parent_id for row in rows)} - {row.id for row in rows}
        copied: list[Row] = []
        for entry_id in filter(None, needed):
            if head is None and record.forked_from is not None:
                self._histories.remember(self._name(record.forked_from), [entry_id])
            if head is not None and (
                entry_id == head.record.head_id or await has_entry(client, self._name(record.conversation_id), entry_id)
            ):
                continue
            history = await self._histories.read(client, entry_id)
            if history is None:
                raise ConversationConflict(record.conversation_id)
            copied += history
        return copied

    async def _commit(
        self, client: Client, head: _Head | None, record: ConversationRecord, entries: list[Operation]
    ) -> None:
        """Write a record in place of `head`; with None, only if the conversation does not exist."""
        packed = await pack(client, redacted_for_run(_dump(record)))
        async with client.transaction() as team:
            if head is not None and head.record.scope == record.scope:
                listed_as = head.listed_as
                team.agent(listed_as).append(ops.delete("/record"), ops.set("/record", packed))
            else:
                listed_as = self._scope_prefix(record.scope) + secrets.token_hex(_RANDOM_CHARS // 2)
                team.agent(listed_as).append(ops.set("/record", packed))
                if head is not None:
                    team.agent(head.listed_as).delete()
            conversation = team.agent(self._name(record.conversation_id), expected_seq=head.seq if head else 0)
            conversation.append(ops.set("/head", {"record": packed, "listed_as": listed_as}), *entries)


@contextmanager
def _recording() -> Iterator[None]:
    """Record the read and the write in a workflow and its tools. Elsewhere, record a write after a durable loop."""
    scope, calls = CURRENT.get(), {}
    if scope is not None and not scope.run.has_ended:
        if scope.run.workflow and scope.may_suspend:
            calls = {_READ: scope, _SAVE: scope}
        elif scope in SCOPES_WITH_LOOPS:
            calls = {_SAVE: scope}
    _TO_RECORD.set(calls)
    try:
        with outside_runs():
            yield
    finally:
        calls.clear()


def _copies() -> dict[str, Any] | None:
    """In a trial, return where it keeps the records by their agents, and its own entries with those of their save."""
    return sandbox.conversations if (sandbox := SANDBOX.get()) else None


def _derive_ids(key: str, record: ConversationRecord, entries: Sequence[ConversationEntry]) -> None:
    """Replace the random ids of a save, in the objects that `save` continues to use, by those of every execution."""
    revision = uuid.uuid5(uuid.NAMESPACE_OID, key)
    vars(record)["revision"] = str(revision)
    for number, entry in enumerate(entries):
        vars(entry).update(
            id=str(uuid.uuid5(revision, str(number))), parent_id=record.head_id if number else entry.parent_id
        )
        vars(record)["head_id"] = entry.id


def _answer_digest(entries: Sequence[ConversationEntry]) -> str | None:
    """Return a digest of what the model says in its last reply. Messages that the code has made don't count."""
    replies = [each.message for each in entries if each.message.kind == "response" and each.message.model_name]
    if not replies:
        return None
    calls = [[each.tool_name, each.args_as_dict()] for each in replies[-1].tool_calls]  # An output tool has no text.
    return model_output_digest([replies[-1].text, calls])


def _dump(record: ConversationRecord) -> str:
    return _RECORDS.dump_json([record])[1:-1].decode()


def _load(text: JSON) -> ConversationRecord:
    return _RECORDS.validate_json(f"[{text!s}]")[0]
