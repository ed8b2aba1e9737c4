"""Which effect key a call gets: after a call has failed without `GiveUp`, the next equal call takes its key.

The failed call may have had its effect, and only the key lets the service recognize the second request. A note records
the failure, since no replay enters a finished step that has caught it. Another note says which call has taken the key.

Only keys are passed on. The steps inside the second call are made again, each with the key of its twin in the first.
"""

from __future__ import annotations

import hashlib
import itertools
import math
from collections import defaultdict
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from tallystick._model.digests import digest_of
from tallystick._model.divergence import Divergence
from tallystick._model.log import Consistency
from tallystick.errors import NotFound
from tallystick.runs.call import Call
from tallystick.runs.call_identity.identity import IN_LOOP, call_digest, call_name
from tallystick.runs.log import AgentLog
from tallystick.runs.notes import BEGUN, Note
from tallystick.runs.retries.failures import call_after
from tallystick.runs.retry import GiveUp
from tallystick.runs.scope import Scope

if TYPE_CHECKING:
    from tallystick.runs.replay import Replay

_KEY_CHARS: Final = 32


class EffectKeys:
    """The keys of one execution. The *owner* of a key is the name of the call from which that key follows.

    Attributes:
        now: returns a mark for `take`.
        has_failures: a call has left its key. Until then, only a call that fails has to be reported.
    """

    def __init__(self, replay: Replay) -> None:
        self._replay, self._notes = replay, replay.notes
        self._failed: dict[str, Note] = {}
        self._heirs: dict[str, Note] = {}
        """These are by the names of the calls."""
        self._open: dict[str, dict[str, None]] = defaultdict(dict)
        """By `match`, the failed calls whose keys nobody has taken, the oldest first."""
        self._labels: set[str] = set()
        """Only calls with these labels are compared, since a digest of large arguments is slow."""
        self._settled: set[str] = set()
        """The owners whose outcome has become known, because a retry has made the failed call again."""
        self._twins: dict[str, tuple[str, str]] = {}
        """For a call inside an heir, the owner of its key, and `undo` as in `leave`."""
        self._ended_at: dict[str, float] = {}
        self.now: Final = itertools.count(1).__next__
        self.has_failures = False

    def load(self) -> None:
        """Take the notes of earlier executions."""
        notes = self._notes.of_kind(BEGUN)
        for note in notes:
            if "key_left_by" in note.value:
                self._add_failed(note)
        self._heirs = {each.value["key_taken_by"]: each for each in notes if "key_taken_by" in each.value}
        for heir in filter(None, map(self._heir, self._heirs)):
            self._open[heir.value["match"]].pop(heir.value["from"], None)

    # The keys

    def owner(self, name: str) -> str:
        """Return the owner of the key of the call with this name. Any thread may call this."""
        return self._inherited(name)[0]

    def key_of(self, scope: Scope, name: str = "") -> str:
        """Return the key that follows from the run's seed, for a scope or for a call in it. Any thread may ask."""
        parts = [scope.run.effect_seed, *scope.run.agent[:2], self.owner(name or scope.identity)]
        return hashlib.sha256("\n".join(parts).encode()).hexdigest()[:_KEY_CHARS]

    async def parameter(self, call: Call, own: str) -> str:
        """Return the `effect_key` for a step that has this parameter. `own` is the one that the node has given it."""
        if (owner := self.owner(call.name)) == call.name:
            return own
        if (heir := self._heir(call.name)) and heir.value["key"]:
            return str(heir.value["key"])
        if isinstance(log := self._replay.log, AgentLog):
            with suppress(NotFound):
                twin = await log.agent.steps.get(owner, consistency=Consistency.SESSION)
                if not (twin.error and twin.error.type == GiveUp.__name__):  # A service may keep its refusal.
                    return twin.effect_key
        return self.key_of(call.caller.scope, call.name)

    def _heir(self, name: str) -> Note | None:
        note = self._heirs.get(name)
        return None if note is None or note.value["owner"] in self._settled else note

    def _inherited(self, name: str) -> tuple[str, str]:
        if heir := self._heir(name):
            return heir.value["owner"], heir.value["undo"]
        return self._twins.get(name) or (name, "")

    # Steps, and the tools that are steps

    async def call_proceeds(self, call: Call) -> None:
        """Choose the key of a call that has had its turn."""
        if not (call.step and self._failed) or call.has_outcome:
            return
        if (own := self._failed.get(call.name)) and own.value["is_result"]:  # A crash has come before that result.
            self._failed[call.name] = self._store("left", call.name, {**own.value, "is_result": False})
        if call.label in self._labels and self.take(call.name, _match(call), call.keys_at, was_begun=call.was_begun):
            return
        scope, step = call.caller.scope, call.step.step
        outer, undo = self._inherited(scope.identity)
        if outer == scope.identity or step.identified_by in ((), IN_LOOP):  # Its twin could be another effect.
            return
        twin = call_name(scope.run.name, call.label, call_digest(call.label, outer, call.step.identity), call.count)
        has_key = step.takes_key or self._replay.reads_key(call.label)
        if not (undo and has_key and self._replay.has_result(twin) and await self._was_undone(call, undo)):
            self._twins[call.name] = self.owner(twin), undo

    async def _was_undone(self, call: Call, undo: str) -> bool:
        scope = call.caller.scope
        message = (
            f"The code repeats a failed step, in which {call.label} had finished and {undo} has followed the error. If "
            "that has undone the effect, choose `repeat` to make it with a new key, and let such a step raise GiveUp "
            "in future. Otherwise choose `keep`, which uses the earlier key."
        )
        doubt, key = Divergence("undone_work", message, call.label, undo), digest_of(["undone", scope.identity])
        return await self._replay.journal.confirm(scope, key, doubt, ("repeat", "keep")) == "repeat"

    def call_ends(self, call: Call, *, has_failed: bool) -> None:
        """Leave the key of a call to the next equal one if its outcome is unknown. A replay calls this too."""
        if not call.step or not (has_failed or self._failed):
            return
        if not has_failed or call.has_given_up:
            self.settle(call.name, is_step=True)
        elif not call.has_outcome and self._may_have_used_key(call):
            self.leave(call.name, call.label, _match(call), key=call.effect_key, undo=call_after(call.cleanups))
        self.ends(call.name)

    def _may_have_used_key(self, call: Call) -> bool:
        if not (call.step and call.runs_program):
            return False
        # A replay can cancel a call before it has made it again.
        stored = self._replay.stored.get(call.name) if call.name not in self._failed else None
        was_keyed = stored is not None and stored.step is not None and not stored.is_old
        return call.has_used_key or (was_keyed and (call.step.step.takes_key or self._replay.reads_key(call.label)))

    def tool_has_failed(self, tool: Scope) -> None:
        """Do the same for a tool whose framework turns its error into a result for the model."""
        call = next((each for each in tool.chain[-2].calling if each.name == tool.inside), None)
        if call and tool.has_used_key:
            self.leave(call.name, call.label, _match(call), owner=self.owner(tool.identity), is_result=True)

    # Any call. `match` is the same for equal ones.

    def begins(self, name: str) -> None:
        """Record that a call is in progress, so that no other one takes its key."""
        if name in self._failed:
            self._ended_at[name] = math.inf

    def ends(self, name: str) -> None:
        """Record that a call has ended, so that those which begin from now on may take its key."""
        if name in self._failed:
            self._ended_at[name] = self.now()

    def take(self, name: str, match: str, began_at: int, *, was_begun: bool) -> bool:
        """Give a call the key of an equal one that had failed when it began. Return whether it has such a key."""
        if self._heir(name):
            return True
        if was_begun and name not in self._heirs:
            return False
        for failed in self._open.get(match, ()):
            left = self._failed[failed].value
            if failed != name and left["owner"] not in self._settled and self._ended_at.get(failed, 0) < began_at:
                value = {each: left[each] for each in ("match", "owner", "key", "undo")}
                self._heirs[name] = self._store("taken", name, {**value, "key_taken_by": name, "from": failed})
                del self._open[match][failed]
                return True
        return False

    def leave(
        self,
        name: str,
        label: str,
        match: str,
        *,
        owner: str = "",
        key: str = "",
        undo: str = "",
        is_result: bool = False,
    ) -> None:
        """Record that a call has failed after it had used a key.

        Args:
            key: what its parameter `effect_key` has got.
            undo: the label of a call that it has made after its error.
            is_result: its step succeeds, with the error as its result.
        """
        value = {"key_left_by": name, "label": label, "match": match, "owner": owner or self.owner(name)}
        left = {**value, "key": key, "undo": undo, "is_result": is_result, "is_settled": False}
        known = self._failed.get(name)
        if known is None or any(known.value[each] != left[each] for each in left):
            is_taken = known is not None and known.value["owner"] == left["owner"] and name not in self._open[match]
            self._add_failed(self._store("left", name, left))
            self._settled.discard(value["owner"])
            if is_taken:
                del self._open[match][name]

    def settle(self, name: str, *, is_step: bool = False) -> None:
        """Record that a call has a known outcome. If it had failed before, no further call gets its key."""
        note = self._failed.get(name)
        if note and not (note.value["is_settled"] or (is_step and note.value["is_result"])):
            self._add_failed(self._store("left", name, {**note.value, "is_settled": True}))

    def _add_failed(self, note: Note) -> None:
        name = note.value["key_left_by"]
        self._failed[name], self.has_failures = note, True
        self._labels.add(note.value["label"])
        if note.value["is_settled"]:
            self._settled.add(note.value["owner"])
            self._open[note.value["match"]].pop(name, None)
        else:
            self._open[note.value["match"]][name] = None

    def _store(self, what: str, name: str, value: dict[str, object]) -> Note:
        return self._notes.replace(BEGUN, digest_of([f"key {what}", name]), value)


def _match(call: Call) -> str:
    """Unlike the digest of a call, this doesn't depend on the tool or step around it."""
    if call.step and call.step.step.is_tool:  # Another turn may be about another item.
        return digest_of([call.label, call.effect, call.identity, call.tool_input])
    arguments = call.step.identity if call.step and call.step.identity else call.given
    return digest_of([call.label, arguments, call.owner, call.classes])
