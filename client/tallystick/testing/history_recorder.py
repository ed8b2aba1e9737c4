"""Records the appends and reads of a client in a `History`, as operations of the model `agent_log`.

- A key is "namespace/agent", with "@branch" on a branch. No value is recorded, only seqs and hashes.
- A refused append and one that was never sent have failed. Any other error, and a cancellation, leave it undecided.
- An append with the idempotency key of an earlier one continues that operation.
- Calls that change a log in another way, such as steps, are not recorded one by one: an operation marks the first one.
"""

from __future__ import annotations

import asyncio
import threading
import weakref
from collections.abc import Awaitable, Callable, Mapping, Sequence, Sized
from dataclasses import dataclass, field
from typing import Final, cast

from tallystick._client_state.calls import calls_of
from tallystick._model.log import MAIN, Appended, Snapshot
from tallystick.agents.agent import Agent
from tallystick.causality.read_tracker import caller_thread
from tallystick.errors import Refused, Unavailable, Undecided
from tallystick.testing.history import JSON, Call, Consistency, History, Operation
from tallystick.testing.models import DELETED, OTHER_WRITES

_OF_AGENT: Final = {
    **dict.fromkeys(("step", "run", "ask", "edit", "migrate", "turn.enter", "outbox.enter"), OTHER_WRITES),
    **dict.fromkeys(("steps.begin", "steps.complete", "steps.fail"), OTHER_WRITES),
    **dict.fromkeys(("stream.append", "stream.append_many", "stream.append_mutation"), OTHER_WRITES),
    **dict.fromkeys(("delete", "delete_branch"), DELETED),
}
"""Methods that change the logs of their agent without `append_many`."""
_OF_NAMESPACE: Final = {
    **dict.fromkeys(("transaction.enter", "team.roll_back", "schemas.migrate", "copy_to"), OTHER_WRITES),
    "team.delete": DELETED,
}
"""Methods that may change any log of the namespace."""
_POINTS: Final = ("checkpoint", "seq", "time", "at_turn")
_HASH_BYTES: Final = 8

_Caller = asyncio.Task[object] | threading.Thread


@dataclass(slots=True)
class _Append:
    """An append with all calls that had its idempotency key."""

    call: Call
    attempts: int = 0
    """Calls that were not refused."""
    is_ok: bool = False


@dataclass(slots=True)
class _Shared:
    """The knowledge of all recorders of one history. It has at most one entry of each kind for each operation."""

    appends: dict[tuple[str, str], _Append] = field(default_factory=dict)
    """By key and idempotency key."""
    changes: dict[tuple[str, str | None, str], float] = field(default_factory=dict)
    """The first time of each namespace, agent (None: any) and kind of change."""
    marked: set[tuple[str, str]] = field(default_factory=set)
    """The keys and kinds of change that the history has."""


_LOCK: Final = threading.RLock()
_SHARED: Final[weakref.WeakKeyDictionary[History, _Shared]] = weakref.WeakKeyDictionary()


class HistoryRecorder:
    """Records the operations of one client. Clients on several threads may share a history.

    Raises:
        TypeError: `history` is not a `History`.
    """

    def __init__(self, history: History, client: str, namespace: str, clock: Callable[[], float]) -> None:
        if not isinstance(history, History):
            raise TypeError(f"history must be a tallystick.testing.History(), not {type(history).__name__}")
        self._history = history
        self._client = client
        self._namespace = namespace
        self._clock = clock
        self._callers: list[weakref.ref[_Caller]] = []
        with _LOCK:
            self._shared = _SHARED.setdefault(history, _Shared())

    def recording(
        self,
        work: Awaitable[object],
        method: str,
        target: object,
        log: tuple[str, str] | None,
        args: Sequence[object],
        kwargs: Mapping[str, object],
    ) -> Awaitable[object]:
        """Return the call of a method, which is recorded if it concerns the end of a log."""
        if method in _OF_NAMESPACE:
            self._changed(None, _OF_NAMESPACE[method])
        elif method in _OF_AGENT and log is not None:
            self._changed(log[0], _OF_AGENT[method])
        elif isinstance(target, Agent):
            mutations = args[0] if args else kwargs.get("mutations")
            if method == "append_many" and isinstance(mutations, Sized):
                return self._append(cast("Awaitable[Appended]", work), target, len(mutations), kwargs)
            is_at_end = all(kwargs.get(name) is None or kwargs[name] is False for name in _POINTS)
            if method in ("read", "rehydrate") and is_at_end:
                read = self._read if method == "read" else self._rehydrate
                given = kwargs.get("consistency") or target._consistency  # noqa: SLF001
                return read(cast("Awaitable[Snapshot]", work), target, cast("Consistency", str(given)))
        return work

    def expect_other_writers(self) -> None:
        """Let the model allow gaps in all logs of the namespace from now on."""
        self._changed(None, OTHER_WRITES)

    async def _append(
        self, work: Awaitable[Appended], agent: Agent, count: int, kwargs: Mapping[str, object]
    ) -> object:
        __tracebackhide__ = True
        if calls_of(agent.client).versions.known.of_agent(agent.name) is not None:
            self._changed(agent.name, OTHER_WRITES)  # it may migrate the state first
        key, process, given = _key(agent), self._process(), str(kwargs.get("idempotency_key") or "")
        argument: JSON = {"mutations": count, "expected_seq": cast("JSON", kwargs.get("expected_seq"))}
        with _LOCK:
            append = self._shared.appends.get((key, given))
            if append is None:
                append = _Append(self._history.begin(process, key, "append", argument, at_s=self._clock()))
            if given:
                self._shared.appends[key, given] = append
            append.attempts += 1
        try:
            done = await work
        except BaseException as error:
            self._append_raised(append, key, given, error)
            raise
        else:
            with _LOCK:
                if not append.is_ok:
                    append.is_ok = True
                    append.call.resume(process)
                    append.call.ok(at_s=self._clock(), result=_end_of(done), revision=done.revision.position)
            return done
        finally:
            self._mark_changes(agent)

    def _append_raised(self, append: _Append, key: str, given: str, error: BaseException) -> None:
        with _LOCK:
            if isinstance(error, Undecided) and (made := error.metadata.get("idempotency_key")):
                self._shared.appends[key, made] = append
            append.attempts -= isinstance(error, Refused | Unavailable)
            if append.is_ok:
                return
            append.call.resume()
            if append.attempts:
                append.call.undecided(at_s=self._clock())
            else:
                append.call.failed(at_s=self._clock())
                self._shared.appends.pop((key, given), None)

    async def _read(self, work: Awaitable[Snapshot], agent: Agent, consistency: Consistency) -> object:
        __tracebackhide__ = True
        with _LOCK:
            call = self._history.begin(
                self._process(), _key(agent), "read", at_s=self._clock(), consistency=consistency
            )
        try:
            seen = await work
        except BaseException:
            call.failed(at_s=self._clock())
            raise
        call.ok(at_s=self._clock(), result=_end_of(seen), revision=seen.revision.position)
        self._mark_changes(agent)
        return seen

    async def _rehydrate(self, work: Awaitable[Snapshot], agent: Agent, consistency: Consistency) -> object:
        """Record that there was no log. Any other result is that of a `read`, which is recorded itself."""
        __tracebackhide__ = True
        start_s = self._clock()
        seen = await work
        if seen.seq == 0:
            with _LOCK:
                call = self._history.begin(self._process(), _key(agent), "read", at_s=start_s, consistency=consistency)
                call.ok(at_s=self._clock(), result=_end_of(seen), revision=seen.revision.position)
            self._mark_changes(agent)
        return seen

    def _changed(self, agent: str | None, change: str) -> None:
        with _LOCK:
            self._shared.changes.setdefault((self._namespace, agent, change), self._clock())

    def _mark_changes(self, agent: Agent) -> None:
        """Add an undecided write for each kind of change that may have happened to a log, unless the history has it."""
        key = _key(agent)
        with _LOCK:
            for change in (OTHER_WRITES, DELETED):
                scopes = ((self._namespace, name, change) for name in (agent.name, None))
                times_s = [self._shared.changes[scope] for scope in scopes if scope in self._shared.changes]
                if change == OTHER_WRITES and agent.branch != MAIN:
                    times_s = [0.0]  # a branch begins with the mutations of another one
                if times_s and (key, change) not in self._shared.marked:
                    self._shared.marked.add((key, change))
                    self._history.append(
                        Operation(process="others", key=key, kind="write", argument=change, invoked_s=min(times_s))
                    )

    def _process(self) -> str:
        """Return the name of the calling task or thread. A new one continues a process whose caller has ended."""
        caller = caller_thread.get() or cast("_Caller", asyncio.current_task())
        callers = [each() for each in self._callers]
        if caller in callers:
            index = callers.index(caller)
        else:
            index = next((index for index, each in enumerate(callers) if _has_ended(each)), len(callers))
            self._callers[index : index + 1] = [weakref.ref(caller)]
        return f"{self._client}#{index + 1}" if index else self._client


def _has_ended(caller: _Caller | None) -> bool:
    return caller is None or (not caller.is_alive() if isinstance(caller, threading.Thread) else caller.done())


def _key(agent: Agent) -> str:
    # Escaped, so that the agent "a@b" is not the branch b of a.
    parts = (agent.name,) if agent.branch == MAIN else (agent.name, agent.branch)
    return f"{agent.namespace}/" + "@".join(part.replace("%", "%25").replace("@", "%40") for part in parts)


def _end_of(answer: Appended | Snapshot) -> JSON:
    return {"seq": answer.seq, "hash": answer.hash[:_HASH_BYTES].hex()}
