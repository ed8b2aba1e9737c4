"""The checkpointer. Values are serialized and loaded in the caller's thread; the rest runs with the client."""

from __future__ import annotations

import copy
import random
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import (
    BaseCheckpointSaver,
    ChannelVersions,
    Checkpoint,
    CheckpointMetadata,
    CheckpointTuple,
    DeltaChannelHistory,
    get_checkpoint_metadata,
)
from langgraph.checkpoint.serde.base import SerializerProtocol
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.checkpoint.serde.types import ERROR, RESUME
from langgraph.pregel import Pregel
from langgraph.types import Command, Interrupt

from tallystick._client import Client
from tallystick.errors import Conflict, Invalid, TallystickError, Unavailable
from tallystick.integrations._stores.connection import Connected, Connection, Done, Store, Work
from tallystick.integrations.langgraph.effects.calls import RunningTasks
from tallystick.integrations.langgraph.saver import (
    allowed,
    checkpoints,
    deltas,
    interrupts,
    reading,
    removal,
    runs,
    values,
)
from tallystick.integrations.langgraph.saver.backlog import BATCH_BYTES, Backlog, loop_of
from tallystick.integrations.langgraph.saver.batches import Call, Sender
from tallystick.integrations.langgraph.saver.claims import Claim
from tallystick.integrations.langgraph.saver.configs import checkpoint_id_of, config_of, may_follow, parent_id
from tallystick.integrations.langgraph.saver.in_flight import InFlight
from tallystick.integrations.langgraph.saver.names import PREFIX, Names, Place, is_field
from tallystick.integrations.langgraph.saver.reading import Found, Listing
from tallystick.integrations.langgraph.saver.state import Cache, Recent
from tallystick.integrations.langgraph.saver.writes import TaskWrites

type Graph = Pregel[Any, Any, Any, Any]

type AfterRead = Callable[[str, CheckpointTuple | None], None]
type BeforeWrite = Callable[[Place, str, Sequence[Interrupt], int], Awaitable[bool]]
"""Gets the task of a write ("" for a checkpoint), its interrupts and its number of answers. False drops the write."""
type OnOutput = Callable[[str, list[tuple[str, Any]]], None]
"""Gets the namespace and the writes of a finished task, before they are stored."""

type OnError = Callable[[str, BaseException, list[tuple[str, Any]]], None]
"""Gets the id and the error of a failed task, and the unstored writes that send that error to an `error_handler`."""

_WRITING: Final = ("put", "aput", "put_writes", "aput_writes")
_CACHES: Final[WeakKeyDictionary[Client, Cache]] = WeakKeyDictionary()


class SaverParts(NamedTuple):
    """What effects, copies and `run_graph` need of a saver."""

    connection: Connection
    names: Names
    in_flight: InFlight
    running_tasks: RunningTasks
    stored_values: Callable[[Client, Place, str], Awaitable[Sequence[object]]]
    for_workflow: Callable[[BeforeWrite, AfterRead, OnOutput, OnError, Mapping[str, int]], TallystickSaver]


class TallystickSaver(Connected, BaseCheckpointSaver[Any]):
    """A LangGraph checkpointer, for async and blocking graphs.

    Of two runs that write one thread at the same time, one raises `tallystick.Conflict`; `resume` raises it before a
    node runs. Every method may raise `Unavailable` or `Undecided` if no majority of the nodes answers.

    Example:
        graph = builder.compile(checkpointer=TallystickSaver("./agents"))

    Args:
        store: a folder, addresses of nodes, or a client.
        namespace: the namespace of Tallystick.
        prefix: begins the names of its agents; at most 40 characters, the last one `/`.
        allowed_types: classes that may be created when a checkpoint is loaded, or pairs of a module and a name.
            The types of their fields are allowed too. So are messages, LangChain's other data classes, and common types
            of Python such as dates.
        serde: another serializer, with its own rules for loading.
        questions: whether `tallystick questions` lists interrupts.
    """

    def __init__(
        self,
        store: Store = None,
        *,
        namespace: str | None = None,
        prefix: str = PREFIX,
        allowed_types: Iterable[type | tuple[str, str]] = (),
        serde: SerializerProtocol | None = None,
        questions: bool = True,
    ) -> None:
        super().__init__(serde=serde or JsonPlusSerializer(allowed_msgpack_modules=allowed.OF_LANGCHAIN))
        if names := allowed.names_with_field_classes(allowed_types):
            self.serde = self.with_allowlist(names).serde
        self._warnings = allowed.Warnings()
        self._names = Names(prefix)
        self._asks = questions
        self._before_write: BeforeWrite | None = None
        self._after_read: AfterRead = lambda _ns, _found: None
        self._on_output: OnOutput | None = None
        self._on_error: OnError = lambda _task_id, _error, _marks: None
        self._checked_answers: Mapping[str, int] | None = None
        self._in_place: values.InPlaceChanges | None = None
        self._cache = Cache()
        self._histories: Recent[deltas.Known] = Recent()
        self._in_flight = InFlight()
        self._running_tasks = RunningTasks()
        self._connection = Connection(store, namespace=namespace, prefix=prefix)

    def get_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        """Return the checkpoint that the config names, or else the newest one; None if there is none.

        It first waits for the writes that this saver is sending to the thread, for at most 5 s.

        Raises:
            Invalid: it has objects of a class that is not in `allowed_types`.
        """
        place = self._place(config)
        return self._loaded(place, config, self._connection.run(self._get(place, config, threading.get_ident())))

    async def aget_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        """Do the same as `get_tuple`."""
        place = self._place(config)
        return self._loaded(place, config, await self._connection.call(self._get(place, config, None)))

    def list(
        self,
        config: RunnableConfig | None,
        *,
        filter: dict[str, Any] | None = None,  # noqa: A002 - LangGraph's name
        before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> Iterator[CheckpointTuple]:
        """Yield checkpoints, newest first: of all threads or namespaces, unless the config names one.

        Args:
            filter: only those whose metadata has these values.
            before: only those with a lower id than this one.
        """
        listing, page = self._connection.run(self._listing(config, filter, before, limit, threading.get_ident()))
        while page is not None:
            for place, found in page:
                yield self._tuple(place, found)
            page = self._connection.run(listing.next_page)

    async def alist(
        self,
        config: RunnableConfig | None,
        *,
        filter: dict[str, Any] | None = None,  # noqa: A002 - LangGraph's name
        before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> AsyncIterator[CheckpointTuple]:
        """Do the same as `list`."""
        listing, page = await self._connection.call(self._listing(config, filter, before, limit, None))
        while page is not None:
            for place, found in page:
                yield self._tuple(place, found)
            page = await self._connection.call(listing.next_page)

    def put(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        """Store a checkpoint as the child of the one in the config, and return its config.

        The checkpoint is stored when this returns, unless the caller is a graph that runs with `durability="async"` or
        `"exit"`. It may then be sent up to 10 ms later, together with further ones, and the run waits for it before it
        ends. The same holds for `put_writes`.

        Raises:
            Conflict: the parent is not the newest checkpoint, and `get_tuple` did not load it as an older one.
        """
        place = self._place(config)
        backlog = _backlog(place, config, is_async=False)
        with runs.recording_errors(), self._in_flight.writing(place.agent):
            call = self._put(place, config, checkpoint, metadata, new_versions, is_queued=backlog is not None)
            if backlog is None:
                self._connection.run(call.alone)
            elif backlog.add(call, call.size_bytes):
                backlog.flush()
        return config_of(place, checkpoint["id"])

    async def aput(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        """Do the same as `put`."""
        place = self._place(config)
        backlog = _backlog(place, config, is_async=True)
        with runs.recording_errors(), self._in_flight.writing(place.agent):
            call = self._put(place, config, checkpoint, metadata, new_versions, is_queued=backlog is not None)
            if backlog is None:
                await self._connection.call(call.alone)
            elif backlog.add(call, call.size_bytes):
                await backlog.aflush()
        return config_of(place, checkpoint["id"])

    def put_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        """Store the writes of a task. Their checkpoint need not be stored yet."""
        if not writes:
            return
        place = self._place(config)
        backlog = _backlog(place, config, is_async=False)
        with self._in_flight.writing(place.agent):
            call = self._put_writes(place, config, writes, task_id, task_path)
            if backlog is None or not _is_output(call):
                if backlog is not None:
                    backlog.flush(raises=False)
                self._connection.run(call.alone)
            elif backlog.add(call, call.size_bytes):
                backlog.flush()

    async def aput_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        """Do the same as `put_writes`."""
        if not writes:
            return
        place = self._place(config)
        backlog = _backlog(place, config, is_async=True)
        with self._in_flight.writing(place.agent):
            call = self._put_writes(place, config, writes, task_id, task_path)
            if backlog is None or not _is_output(call):
                if backlog is not None:
                    await backlog.aflush(raises=False)
                await self._connection.call(call.alone)
            elif backlog.add(call, call.size_bytes):
                await backlog.aflush()

    def get_delta_channel_history(
        self, *, config: RunnableConfig, channels: Sequence[str]
    ) -> Mapping[str, DeltaChannelHistory]:
        """Return, for each channel, its last snapshot among the ancestors of a checkpoint, and the writes since.

        Raises:
            Compacted: a retention policy has removed some of them.
        """
        return self._by_channel(channels, self._connection.run(self._deltas(config, channels))) if channels else {}

    async def aget_delta_channel_history(
        self, *, config: RunnableConfig, channels: Sequence[str]
    ) -> Mapping[str, DeltaChannelHistory]:
        """Do the same as `get_delta_channel_history`."""
        return (
            self._by_channel(channels, await self._connection.call(self._deltas(config, channels))) if channels else {}
        )

    def delete_thread(self, thread_id: str) -> None:
        """Delete a thread with its subgraphs, questions and results of effects."""
        self._connection.run(self._prune([thread_id], "delete", threading.get_ident()))

    async def adelete_thread(self, thread_id: str) -> None:
        """Do the same as `delete_thread`."""
        await self._connection.call(self._prune([thread_id], "delete", None))

    def prune(self, thread_ids: Sequence[str], *, strategy: str = "keep_latest") -> None:
        """Remove old checkpoints of threads, with their data.

        Args:
            strategy: `"keep_latest"` keeps the newest one of each namespace, and the ancestors from which its delta
                channels are rebuilt; `"delete"` deletes the threads.

        Raises:
            Conflict: a run kept writing to a thread.
        """
        self._connection.run(self._prune(thread_ids, strategy, threading.get_ident()))

    async def aprune(self, thread_ids: Sequence[str], *, strategy: str = "keep_latest") -> None:
        """Do the same as `prune`."""
        await self._connection.call(self._prune(thread_ids, strategy, None))

    def delete_for_runs(self, run_ids: Sequence[str]) -> None:
        """Remove the checkpoints whose metadata has one of these as `run_id`, with their data.

        Raises:
            Invalid: a delta channel of the newest remaining checkpoint of a thread needs one of them.
            Conflict: a run kept writing to a thread.
        """
        self._connection.run(self._delete_runs(run_ids, threading.get_ident()))

    async def adelete_for_runs(self, run_ids: Sequence[str]) -> None:
        """Do the same as `delete_for_runs`."""
        await self._connection.call(self._delete_runs(run_ids, None))

    def copy_thread(self, source_thread_id: str, target_thread_id: str) -> None:
        """Copy a thread with its history. The copy of a thread that does not exist is empty.

        Raises:
            AlreadyExists: the target exists.
        """
        self._connection.run(self._copy(source_thread_id, target_thread_id, threading.get_ident()))

    async def acopy_thread(self, source_thread_id: str, target_thread_id: str) -> None:
        """Do the same as `copy_thread`."""
        await self._connection.call(self._copy(source_thread_id, target_thread_id, None))

    def wait_for_answers(self, config: RunnableConfig, *, timeout_s: float | None = None) -> Command[Any] | None:
        """Wait until all interrupts of a thread are answered, and return the command that resumes it.

        Any client answers: `Client.answer`, or `tallystick answer ID VALUE`.

        Example:
            while command := saver.wait_for_answers(config):
                graph.invoke(command, config)

        Args:
            timeout_s: how long to wait for each answer; the questions stay open. With 0, only look.

        Returns:
            None if the thread is not interrupted.

        Raises:
            TimeoutError: an answer is missing.
            NotFound: a question has ended: the thread was resumed otherwise or deleted, or the question was withdrawn.
        """
        return self._connection.run(self._answers(config, timeout_s, threading.get_ident()))

    async def await_for_answers(self, config: RunnableConfig, *, timeout_s: float | None = None) -> Command[Any] | None:
        """Do the same as `wait_for_answers`."""
        return await self._connection.call(self._answers(config, timeout_s, None))

    def resume(self, graph: Graph, command: Command[Any] | None, config: RunnableConfig, **options: Any) -> Any:
        """Claim an interrupted thread, and return `graph.invoke(command, config, **options)`.

        Of several answers to one interrupt, only one runs any node. The claim ends with the call, or at most 10 s
        after its process has died.

        Example:
            saver.resume(graph, Command(resume={interrupt.id: "approve"}), config)

        Args:
            command: the answer. If it names the interrupt by its id, it cannot be taken for the answer to a later one.
                None continues a run that has stopped at a breakpoint, or has failed.
            config: if it has a `checkpoint_id`, that must be the newest checkpoint.

        Raises:
            Conflict: another run has claimed the thread, or the thread does not wait for this answer; no node has run.
                Or, as with any run, a plain `invoke` has changed the thread meanwhile.
            NotFound: the thread has no checkpoint.
        """
        with self.claim(graph, command, config):
            return graph.invoke(command, config, **options)

    async def aresume(self, graph: Graph, command: Command[Any] | None, config: RunnableConfig, **options: Any) -> Any:
        """Do the same as `resume`, with `graph.ainvoke`."""
        async with self.aclaim(graph, command, config):
            return await graph.ainvoke(command, config, **options)

    @contextmanager
    def claim(self, graph: Graph, command: Command[Any] | None, config: RunnableConfig) -> Iterator[None]:
        """Claim a thread as `resume` does, for a block that runs the graph itself. It raises the same errors.

        Example:
            with saver.claim(graph, command, config):
                for update in graph.stream(command, config):
                    print(update)
        """
        claim, place = self._claim(command, config)
        with claim.held(self._connection):
            self._connection.run(self._checked(claim, place, config, threading.get_ident()))
            if not claim.has_answer:
                claim.check_next(graph.get_state(config).tasks)
            yield

    @asynccontextmanager
    async def aclaim(self, graph: Graph, command: Command[Any] | None, config: RunnableConfig) -> AsyncIterator[None]:
        """Do the same as `claim`, with `async with`."""
        claim, place = self._claim(command, config)
        async with claim.aheld(self._connection):
            await self._connection.call(self._checked(claim, place, config, None))
            if not claim.has_answer:
                claim.check_next((await graph.aget_state(config)).tasks)
            yield

    def get_next_version(self, current: str | int | float | None, channel: None) -> str | int | float:  # noqa: ARG002
        """Return the next version of a channel, in the form of LangGraph's savers, so that threads can be moved."""
        if isinstance(current, int | float):
            return current + 1
        return f"{int((current or '0').partition('.')[0]) + 1:032}.{random.getrandbits(32):08x}"

    def close(self) -> Done:
        """Store the steps of streams that were left early, and close the connections. The result may be awaited."""
        if self._in_flight.has_writes:
            thread = threading.get_ident()
            with suppress(Invalid, Unavailable):  # The client is that of the caller's loop, or it is closed already.
                self._connection.run(lambda _: self._in_flight.wait_for_all(blocked_thread=thread))
        return super().close()

    async def aclose(self) -> None:
        """Do the same as `close`. A client that was passed in stays open."""
        await self._in_flight.wait_for_all(blocked_thread=None)
        await super().aclose()

    def _parts(self) -> SaverParts:
        return SaverParts(
            self._connection, self._names, self._in_flight, self._running_tasks, self._stored_values, self._for_workflow
        )

    def _for_workflow(
        self,
        before_write: BeforeWrite,
        after_read: AfterRead,
        on_output: OnOutput,
        on_error: OnError,
        checked_answers: Mapping[str, int],
    ) -> TallystickSaver:
        """Return a saver that shares everything with this one, but leaves the questions to a workflow.

        Args:
            checked_answers: by task, how many of its stored answers a graph may see.
        """
        saver = copy.copy(self)
        vars(saver).update(
            _asks=False,
            _before_write=before_write,
            _after_read=after_read,
            _on_output=on_output,
            _on_error=on_error,
            _checked_answers=checked_answers,
            _in_place=values.InPlaceChanges(),
        )
        return saver

    async def _after_writes(
        self, client: Client, thread_id: object, blocked_thread: int | None, read: Work[Any] | None = None
    ) -> Any:
        """Wait for the writes that this saver is sending to a thread, or with None to any thread, and then read."""
        own = "" if thread_id is None else self._names.place(thread_id).agent
        # LangGraph begins each write when the last one has ended. A request gives it the time for that.
        after = partial(self._in_flight.after_writes, blocked_thread=blocked_thread, until_quiet=True)
        for agent in sorted(self._in_flight.agents(own and self._names.thread(thread_id)) - {own}):
            await after(agent, partial(reading.newest_id, client, agent))
        if read is None:
            return own and await after(own, partial(reading.newest_id, client, own))
        return await after(own, partial(read, client))

    async def _stored_values(self, client: Client, place: Place, checkpoint_id: str) -> Sequence[object]:
        """Return the values of a checkpoint, with those of its delta channels and the results of its tasks."""
        if (found := await reading.get(client, self._cache, place.agent, checkpoint_id)) is None:
            return []
        loaded, histories = self._tuple(place, found), {}
        if channels := [*(loaded.metadata.get("counters_since_delta_snapshot") or ())]:
            read = self._deltas(config_of(place, checkpoint_id), channels)
            histories = self._by_channel(channels, await read(client))
        return [loaded.checkpoint["channel_values"], loaded.pending_writes, histories]

    def _place(self, config: RunnableConfig) -> Place:
        configurable = config["configurable"]
        return self._names.place(configurable["thread_id"], configurable.get("checkpoint_ns") or "")

    def _claim(self, command: Command[Any] | None, config: RunnableConfig) -> tuple[Claim, Place]:
        place = self._place(config)
        return Claim(self._names, self._cache, self.serde, place, command), place

    def _checked(self, claim: Claim, place: Place, config: RunnableConfig, blocked_thread: int | None) -> Work[None]:
        async def work(client: Client) -> None:
            read = partial(reading.get, client, self._cache, place.agent, "")
            found = await self._in_flight.after_writes(
                place.agent, read, blocked_thread=blocked_thread, until_quiet=True
            )
            await claim.check(client, found, checkpoint_id_of(config))

        return work

    def _get(self, place: Place, config: RunnableConfig, blocked_thread: int | None) -> Work[Found | None]:
        if not place.ns:
            runs.forget_errors()
        return lambda client: self._in_flight.after_writes(
            place.agent,
            partial(reading.get, client, self._cache, place.agent, checkpoint_id_of(config)),
            blocked_thread=blocked_thread,
            until_quiet=runs.is_from_langgraph(config),
        )

    def _loaded(self, place: Place, config: RunnableConfig, found: Found | None) -> CheckpointTuple | None:
        if found is None:
            self._begin(place, config, runs.Run(place.agent))
            self._after_read(place.ns, None)
            return None
        run = runs.Run(place.agent, found.id, runs.keys_of(found.groups), found.id != found.newest, found.seq)
        self._begin(place, config, run)
        loaded = self._tuple(place, found)
        for name, channel in found.channels.items():
            channel.value = values.after_loading(self.serde, channel.value, loaded.checkpoint["channel_values"][name])
        if (checked := self._checked_answers) is not None:
            pending = [
                (task, name, value[: checked[task]] if name == RESUME else value)
                for task, name, value in loaded.pending_writes or ()
                if name != RESUME or checked.get(task)
            ]
            loaded = loaded._replace(pending_writes=pending)
        if self._in_place:
            self._in_place.find(self.serde, place.ns, loaded.checkpoint["channel_values"])
        self._after_read(place.ns, loaded)
        return loaded._replace(config=config_of(place, parent_id(found.id, found.newest)))

    def _begin(self, place: Place, config: RunnableConfig, run: runs.Run) -> None:
        runs.begin(config, run)
        # A subclass may rely on a write being stored when the inherited method returns.
        is_inherited = all(getattr(type(self), name) is getattr(TallystickSaver, name) for name in _WRITING)
        if is_inherited and self._before_write is None and (loop := loop_of(self, config)) is not None:
            sender = Sender(self._cache, self._histories, place, run)
            run.backlog = Backlog(loop, place.agent, self._connection, self._in_flight, sender.send)

    def _tuple(self, place: Place, found: Found) -> CheckpointTuple:
        serde = self.serde
        with values.refusing_blocked_types():
            checkpoint, metadata = (values.load(serde, blob) for blob in found.record)
            channels = {name: values.load_channel(serde, channel.value) for name, channel in found.channels.items()}
            pending = [(task_id, channel, values.load(serde, blob)) for task_id, channel, blob in found.writes]
        self._warnings.check_loaded(serde, (each.value for each in found.channels.values()), found.writes)
        checkpoint["channel_values"] = channels
        parent = config_of(place, found.parent) if found.parent else None
        return CheckpointTuple(config_of(place, found.id), checkpoint, metadata, parent, pending)

    def _listing(
        self,
        config: RunnableConfig | None,
        metadata: Mapping[str, Any] | None,
        before: RunnableConfig | None,
        limit: int | None,
        blocked_thread: int | None,
    ) -> Work[tuple[Listing, Any]]:
        """Begin a listing, and read its first page."""
        configurable = (config or {}).get("configurable", {})
        thread_id, ns = configurable.get("thread_id"), configurable.get("checkpoint_ns")

        async def begin(client: Client) -> tuple[Listing, Any]:
            search = reading.Search(
                self.serde, checkpoint_id_of(config), checkpoint_id_of(before), metadata or {}, limit
            )
            listing = Listing(self._names, self._cache, thread_id, ns, search)
            return listing, await listing.next_page(client)

        return lambda client: self._after_writes(client, thread_id, blocked_thread, begin)

    def _put(
        self,
        place: Place,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        changed: ChannelVersions,
        *,
        is_queued: bool,
    ) -> Call:
        serialized, size_bytes = self._serialized(place, config, checkpoint, metadata, changed)
        rule, run = may_follow(config, metadata), runs.of(config, place.agent)
        if run is not None and is_queued:
            run.queued = runs.Queued(serialized.id, serialized.values)

        async def work(client: Client) -> None:
            if self._before_write and not await self._before_write(place, "", (), 0):
                return
            try:
                await checkpoints.put(client, self._cache, place, serialized, rule)
            except Conflict:
                if run is not None:
                    run.is_refused = True
                    with suppress(TallystickError):  # the next checkpoint ends them too
                        await checkpoints.withdraw_questions(client, place, run)
                raise
            if run is not None:
                run.stored = serialized.id

        return Call(serialized, work, size_bytes, rule)

    def _serialized(
        self,
        place: Place,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        changed: ChannelVersions,
    ) -> tuple[checkpoints.Serialized, int]:
        """Return a checkpoint as blobs, and the size of the new ones."""
        parent, serde, run = checkpoint_id_of(config), self.serde, runs.of(config, place.agent)
        old_id, old = self._previous(place, run)
        # The versions of a copy are those of its original, not of its parent.
        follows = old_id == parent and metadata.get("source") != "fork"
        unchanged = checkpoint["channel_versions"].keys() - changed.keys() & old.keys() if follows else set()
        if self._in_place:  # A workflow's graph may be continued from here at any time, and must then see the same.
            unchanged -= self._in_place.find(serde, place.ns, checkpoint["channel_values"])
        channels = {
            name: old[name] if name in unchanged else values.dump_channel(serde, value, old.get(name))
            for name, value in checkpoint["channel_values"].items()
        }
        complete = get_checkpoint_metadata(config, metadata)
        record = [
            values.compressed(values.dump(serde, {**checkpoint, "channel_values": {}})),
            values.dump(serde, complete),
        ]
        new = [blob for name, value in channels.items() for blob in values.new_blobs(value, old.get(name))]
        self._warnings.check(serde, [*new, record[1]])
        counted = frozenset(metadata.get("counters_since_delta_snapshot") or ())
        left_out = checkpoint["channel_versions"].keys() - changed.keys() - channels.keys() - counted
        serialized = checkpoints.Serialized(
            checkpoint["id"],
            parent,
            record,
            channels,
            complete.get("run_id"),
            notes={} if run is None else run.made_from(parent),
            counted=counted,
            versioned=frozenset(checkpoint["channel_versions"]),
            left_out=frozenset(filter(is_field, left_out) if metadata.get("source") != "fork" else ()),
        )
        return serialized, sum(map(len, [*new, *record]))

    def _previous(self, place: Place, run: runs.Run | None) -> tuple[str | None, Mapping[str, values.Value]]:
        """Return the id and the values of the last checkpoint that this saver knows of, stored or not."""
        if run is not None and run.queued is not None:
            return run.queued
        known = self._cache.get(place.agent)
        return (None, {}) if known is None else (known.id, {name: each.value for name, each in known.channels.items()})

    def _put_writes(
        self, place: Place, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str
    ) -> Call:
        self._running_tasks.end(place.thread_id, task_id)
        pairs, checkpoint_id, run = [*writes], checkpoint_id_of(config), runs.of(config, place.agent)
        if self._before_write and ERROR in dict(pairs):
            marks = [pair for pair in pairs if pair[0] != ERROR and pair[0].startswith(ERROR.rstrip("_"))]
            self._on_error(task_id, dict(pairs)[ERROR], marks)
            # With its output, a node whose edge has failed would count as finished, and the graph would end there.
            pairs = [pair for pair in pairs if pair[0] in (RESUME, ERROR)]
        elif self._on_output and dict(pairs).keys() - interrupts.NO_OUTPUT:
            self._on_output(place.ns, pairs)
        blobs = [(channel, values.dump(self.serde, value)) for channel, value in pairs]
        self._warnings.check(self.serde, [blob for _, blob in blobs])
        self._warnings.check_models(value for _, value in pairs)
        if not self._on_output:  # A workflow refuses those objects.
            self._warnings.check_fields(self.serde, (value for _, value in pairs))
        call = TaskWrites(checkpoint_id, task_id, task_path, blobs, {} if run is None else run.marks(checkpoint_id))
        raised = interrupts.open_interrupts((task_id, *pair) for pair in pairs).get(task_id, ())
        questions = [interrupts.question_of(self.serde, place, each) for each in raised if self._asks]
        answers = max((len(value) for name, value in pairs if name == RESUME and isinstance(value, list)), default=0)

        async def work(client: Client) -> None:
            if run is not None and (run.is_refused or self._lost_in_subgraph(place, pairs)):
                return
            if self._before_write and not await self._before_write(place, task_id, raised, answers):
                return
            await interrupts.put_writes(client, self._cache, place, call, questions, answers)
            if run is not None and questions and not place.ns:
                run.asked.setdefault(checkpoint_id, []).extend(question.id for question in questions)
                if run.is_refused:
                    await checkpoints.withdraw_questions(client, place, run)

        return Call(call, work, sum(len(blob) for _, blob in blobs))

    def _lost_in_subgraph(self, place: Place, pairs: Sequence[tuple[str, Any]]) -> bool:
        """Return whether a task has failed because another run stored a checkpoint of its subgraph first."""
        prefix = self._names.thread(place.thread_id)
        errors = [value for name, value in pairs if name == ERROR and isinstance(value, Conflict)]
        return any("newest" in each.metadata and each.metadata.get("agent", "").startswith(prefix) for each in errors)

    def _deltas(self, config: RunnableConfig, channels: Sequence[str]) -> Work[deltas.Deltas]:
        agent, checkpoint_id = self._place(config).agent, checkpoint_id_of(config)
        run = runs.of(config, agent)
        seq = run.seq if run is not None and run.loaded == checkpoint_id else 0
        return lambda client: deltas.read(client, self._histories, agent, checkpoint_id, channels, seq)

    def _by_channel(self, channels: Sequence[str], read: deltas.Deltas) -> dict[str, DeltaChannelHistory]:
        seeds, found = read
        histories: dict[str, DeltaChannelHistory] = {name: {"writes": []} for name in channels}
        with values.refusing_blocked_types():
            for name, seed in seeds.items():
                histories[name]["seed"] = values.load_channel(self.serde, seed)
            for task_id, name, blob in found:
                histories[name]["writes"].append((task_id, name, values.load(self.serde, blob)))
        self._warnings.check_loaded(self.serde, seeds.values(), found)
        return histories

    def _prune(self, thread_ids: Sequence[str], strategy: str, blocked_thread: int | None) -> Work[None]:
        if strategy not in ("keep_latest", "delete"):
            raise Invalid(
                f"the strategy is 'keep_latest' or 'delete', not {strategy!r}", metadata={"field": "strategy"}
            )
        ids = _ids("thread_ids", thread_ids)

        async def work(client: Client) -> None:
            for thread_id in ids:
                if strategy != "delete" or self._in_flight.agents(self._names.thread(thread_id)):
                    await self._after_writes(client, thread_id, blocked_thread)
                if strategy == "delete":  # It is repeated if a write begins meanwhile.
                    delete = partial(removal.delete_thread, names=self._names, thread_id=thread_id)
                    await self._after_writes(client, thread_id, blocked_thread, delete)
                else:
                    await removal.prune(client, self._names, self.serde, thread_id)
                self._cache.drop_prefix(self._names.thread(thread_id))
                self._histories.drop_prefix(self._names.thread(thread_id))

        return work

    def _delete_runs(self, run_ids: Sequence[str], blocked_thread: int | None) -> Work[None]:
        ids = set(_ids("run_ids", run_ids))

        async def work(client: Client) -> None:
            await self._after_writes(client, None, blocked_thread)
            await removal.delete_runs(client, self._names, self.serde, ids)

        return work

    def _copy(self, source_id: str, target_id: str, blocked_thread: int | None) -> Work[None]:
        async def work(client: Client) -> None:
            await self._after_writes(client, source_id, blocked_thread)
            await removal.copy_thread(client, self._names, str(source_id), str(target_id))
            if self._asks:
                await interrupts.ask_open(client, self._cache, self.serde, self._names.place(target_id))

        return work

    def _answers(
        self, config: RunnableConfig, timeout_s: float | None, blocked_thread: int | None
    ) -> Work[Command[Any] | None]:
        place = self._names.place(config["configurable"]["thread_id"])

        async def work(client: Client) -> Command[Any] | None:
            await self._after_writes(client, place.thread_id, blocked_thread)
            return await interrupts.wait(client, self._cache, self.serde, place, timeout_s)

        return work


def default_saver(client: Client, allowed_types: Iterable[type | tuple[str, str]]) -> TallystickSaver:
    """Return the saver for one turn of a graph without a checkpointer. The turns of a client share their cache."""
    saver = TallystickSaver(client, allowed_types=allowed_types)
    if parts_of(saver).connection.guard is None:  # If secrets are redacted, the next turn has to get what is stored.
        saver._cache = _CACHES.setdefault(client, saver._cache)  # noqa: SLF001 - no part of the public class
    return saver


def parts_of(saver: TallystickSaver) -> SaverParts:
    """Return the parts of a saver, for the other modules of this integration."""
    return saver._parts()  # noqa: SLF001 - no part of the public class


def _backlog(place: Place, config: RunnableConfig, *, is_async: bool) -> Backlog[Call] | None:
    """Return the backlog that takes a call, or None if the call must be stored before it returns."""
    run = runs.of(config, place.agent)
    return run.backlog if run is not None and run.backlog and run.backlog.takes_calls(is_async=is_async) else None


def _is_output(call: Call) -> bool:
    """Return whether writes are only the small output of a task. Others have further work, and go side by side."""
    channels = [channel for channel, _ in call.content.writes] if isinstance(call.content, TaskWrites) else []
    return call.size_bytes < BATCH_BYTES and interrupts.NO_OUTPUT.isdisjoint(channels)


def _ids(field: str, given: Sequence[str]) -> Sequence[str]:
    if isinstance(given, str):
        raise Invalid(f"{field} is a list of ids, not one id", metadata={"field": field})
    return [str(each) for each in given]
