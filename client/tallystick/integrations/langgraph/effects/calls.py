"""Decide which step a call of `once` belongs to, so that one name never silently stands for two effects.

A name has a slot for each tool call that uses it, and one for calls outside of tools. Each slot is a step. The first
slot has the step that 0.2.0 and 0.3.0 used for the name, so all versions find its result and its `effect_key`. Tool
calls that the checkpoint shows to be equal share a slot, as they did in those releases.

Arguments never choose a new slot, because they may differ when the node runs again. They only reveal that two calls in
one execution of a node are different, and the second is then refused, as it is if the two overlap. A later call that
is equal, also in what its function has captured, is a retry and gets the recorded result.

The state of the effects' agent has a list for each name, to which entries are only appended:

    {"slot": 0, "tool_call": DIGEST, "arguments": DIGEST}    claims a slot; the first claim counts
    {"slot": 0, "refused": DIGEST}                           these arguments are another effect's

`tool_call` is "" outside of a tool call, and null if an earlier release began the step for an unknown call.
"""

from __future__ import annotations

import itertools
import logging
import math
import threading
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any, Final, Self, cast

from tallystick import ops
from tallystick._model.log import Consistency
from tallystick._warnings import WarningCode, warn
from tallystick.agents.agent import Agent
from tallystick.errors import Invalid, NotFound, Reason
from tallystick.integrations.langgraph.effects.inputs import arguments_digest, captured_digest
from tallystick.integrations.langgraph.saver.names import digest

RUNNING_TASKS: Final = 10_000
"""The number of running tasks whose calls a saver remembers."""

type _Entry = dict[str, Any]

_clock: Final = itertools.count()
"""Orders the beginnings and ends of calls."""

logger = logging.getLogger(__name__)


@dataclass(slots=True, eq=False)
class EffectCall:
    """One call of `once`, which ends with its `with` block.

    Attributes:
        tool_call: the id of the tool call in which it is made, or "".
        caller: the same, or without one the id of the run of the innermost tool, runnable or node.
        arguments: the digest of the arguments at the time of the call.
        captured: that of the values in its closures and objects, at its start and later at its end.
    """

    name: str
    effect: object
    args: tuple[object, ...]
    tool_call: str
    caller: object
    arguments: str = field(init=False)
    captured: str = field(init=False)
    began: int = field(default_factory=lambda: next(_clock))
    ended: float = math.inf
    has_raised: bool = False

    def __post_init__(self) -> None:
        self.arguments = arguments_digest(self.effect, self.args)
        self.captured = captured_digest(self.effect, self.args)

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self.has_raised, self.ended = kind is not None, next(_clock)
        self.captured = captured_digest(self.effect, self.args)  # What the effect itself changes is no difference.

    def repeats(self, earlier: EffectCall) -> bool:
        """Return whether this is the same effect as an earlier call with its name, in one execution of the node."""
        if self.began < earlier.ended:  # A retry begins only after the call that it repeats.
            return False
        if self.arguments != earlier.arguments:  # Even after an error, it would get the other's `effect_key`.
            return False
        is_same_caller = self.caller == earlier.caller
        is_equal = _equal((self.effect, self.args), (earlier.effect, earlier.args))
        is_unchanged = self.captured == earlier.captured
        # A loop that retries after an error may make a new `lambda` or connection for each attempt.
        return (is_same_caller or is_equal) if earlier.has_raised else is_same_caller and is_equal and is_unchanged


type ToolCalls = dict[str, list[object]]
"""The tool and arguments for each id of a tool call. Some models use an id again in later messages."""

type Taken = dict[int, EffectCall]
"""The calls that have the slots of a name in one execution of a node."""


@dataclass(slots=True)
class _Running:
    """The calls of a task: by the time at which a run began it, and then by attempt and name."""

    runs: dict[float | None, dict[tuple[int, str], Taken]] = field(default_factory=dict)
    ended: int = 0


class RunningTasks:
    """The calls that the running tasks of a saver have made."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._tasks: OrderedDict[tuple[str, str], _Running] = OrderedDict()

    def __deepcopy__(self, memo: object) -> Self:
        return self

    def taken(self, thread_id: str, task_id: str, began: float | None, attempt: int, name: str) -> Taken:
        """Return the calls with a name in one execution of a task."""
        with self._lock:
            running = self._tasks.setdefault((thread_id, task_id), _Running())
            self._tasks.move_to_end((thread_id, task_id))
            if len(self._tasks) > RUNNING_TASKS:
                self._tasks.popitem(last=False)
            return running.runs.setdefault(began, {}).setdefault((attempt, name), {})

    def end(self, thread_id: str, task_id: str) -> None:
        """Forget the calls of a task that has ended, unless another run still executes it."""
        with self._lock:
            if (running := self._tasks.get((thread_id, task_id))) is not None:
                running.ended += 1
                if running.ended >= len(running.runs):
                    del self._tasks[thread_id, task_id]


@dataclass(frozen=True, slots=True)
class Slots:
    """The slots of one name in one task.

    Attributes:
        step: the name of the first slot's step.
        stored_calls: returns the tool calls in the task's checkpoint, whose ids are the same in each execution.
    """

    agent: Agent
    step: str
    taken: Taken
    stored_calls: Callable[[], Awaitable[ToolCalls]]

    async def step_of(self, call: EffectCall) -> str:
        """Return the name of a call's step.

        Raises:
            Invalid: the name belongs to another call.
        """
        slot, entries = await self._find(call)
        owners = _owners(entries)
        arguments = owners[slot]["arguments"]
        is_changed = call.arguments != arguments
        if {"slot": slot, "refused": call.arguments} in entries:  # It stays refused, even if it comes first now.
            raise _refused(call)
        earlier = self.taken.setdefault(slot, call)
        is_shared = (
            call.tool_call != earlier.tool_call
            and call.arguments == earlier.arguments
            and _short(earlier.tool_call) in await self._equal_tool_calls(call)
        )
        if earlier is not call and not is_shared and not call.repeats(earlier):
            if (other := call if is_changed else earlier).arguments != arguments:
                await self.agent.append(ops.append(self._path, {"slot": slot, "refused": other.arguments}))
            raise _refused(call, is_in_doubt=earlier.arguments != arguments or entries[0]["tool_call"] is None)
        self.taken[slot] = call
        if is_changed:
            self._warn("first called with other arguments")
        elif is_shared:
            self._warn("already called by an equal tool call")
        return f"{self.step}/{slot + 1}" if slot else self.step

    def _warn(self, what: str) -> None:
        warn(
            logger,
            "step %r of agent %s was %s, and `once` takes this call for the same effect. If it is another effect, "
            "give it a name of its own",
            self.step,
            self.agent.name,
            what,
            code=WarningCode.RESULT_REUSED,
        )

    async def _equal_tool_calls(self, call: EffectCall) -> set[str]:
        """Return the digests of the ids of the stored tool calls that equal a call's own, which is among them."""
        stored = await self.stored_calls() if call.tool_call else {}
        return {_short(id_) for id_, asked in stored.items() if _equal(asked, stored.get(call.tool_call))}

    @property
    def _path(self) -> str:
        return f"/calls/{_short(self.step)}"

    async def _find(self, call: EffectCall) -> tuple[int, list[_Entry]]:
        """Return the slot of a call, which it claims if it needs a new one, and the entries of the name."""
        entries = await self._read()
        # A further round means that another call of the node has claimed the slot first.
        while (slot := await self._existing(call, owners := _owners(entries or []))) is None:
            is_old = entries == [] and await has_step(self.agent, self.step)
            tool_call = None if is_old else _short(call.tool_call)
            claim: _Entry = {"slot": len(owners), "tool_call": tool_call, "arguments": call.arguments}
            appended = await self.agent.append(ops.append(self._path, claim))
            entries = [claim] if appended.seq == 1 else await self._read()
        return slot, entries or []

    async def _existing(self, call: EffectCall, owners: list[_Entry]) -> int | None:
        """Return the slot that a call belongs to, or None if it is certain to be a new effect."""
        ids = [each["tool_call"] for each in owners]
        if _short(call.tool_call) in ids:
            return ids.index(_short(call.tool_call))
        stored = await self._equal_tool_calls(call) if ids else set()
        if shared := [slot for slot, each in enumerate(ids) if each in stored]:
            return shared[0]
        present = {_short(each.tool_call) for each in [*self.taken.values()]}
        missing = [slot for slot, each in enumerate(ids) if each not in present]
        if not missing or (all(ids) and stored):
            return None
        # This may be a missing call under another id, as when the node has asked its model again.
        equal = [slot for slot in missing if owners[slot]["arguments"] == call.arguments]
        if not equal and len(owners) > 1:
            raise _refused(call)
        own = [slot for slot in equal if slot in self.taken and self.taken[slot].tool_call == call.tool_call]
        return (own or [slot for slot in equal if slot not in self.taken] or equal or missing)[0]

    async def _read(self) -> list[_Entry] | None:
        """Return the entries of the name, or None if the agent does not exist."""
        try:
            snapshot = await self.agent.read(path=self._path, consistency=Consistency.LINEARIZABLE)
        except NotFound as error:
            return None if error.reason is Reason.AGENT_NOT_FOUND else []
        return cast("list[_Entry]", snapshot.state)


async def has_step(agent: Agent, name: str) -> bool:
    """Return whether an effect has begun."""
    try:
        await agent.steps.get(name, consistency=Consistency.LINEARIZABLE)
    except NotFound:
        return False
    return True


def _owners(entries: list[_Entry]) -> list[_Entry]:
    """Return the first claim of each slot."""
    owners: list[_Entry] = []
    for entry in entries:
        if entry["slot"] == len(owners):
            owners.append(entry)
    return owners


def _refused(call: EffectCall, *, is_in_doubt: bool = False) -> Invalid:
    outcome = (
        "That call has taken over the step of an earlier execution, which may have been this effect's, so check which "
        "of the two has happened"
        if is_in_doubt
        else "This call did not run its effect"
    )
    return Invalid(
        f"another call of `once` in this node already uses the name {call.name!r}. {outcome}. Give each effect a name "
        "of its own, for example one that contains the id of its invoice or of its tool call",
        reason=Reason.EFFECT_IN_DOUBT,
        metadata={"field": "name"},
    )


def _short(text: str) -> str:
    return text and digest(text)[:32]


def _equal(one: object, other: object) -> bool:
    try:
        return one == other
    except TypeError, ValueError, RuntimeError:  # as for arrays, whose comparison has no truth value
        return False
