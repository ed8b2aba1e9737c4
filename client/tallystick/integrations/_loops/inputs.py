"""Notice that a stored turn of a framework's agent has got an input that may mean something else.

A turn without a key is found by its count, so another prompt may be that of another item. A strict run is held for it.
Other instructions, another history or other names in its tools only give it a warning, since they may be harmless.
The digests don't cover all that is inside closures and objects. So turns whose inputs look equal are logged, and a
strict run is held if their tools or contexts have other data.

A turn with a key may get any input, and every turn may get other instructions. But if these change after a new or
changed call, that call may have chosen another order or customer, so the run is held too. A call in a child task or a
thread counts if none of its starter's other tasks was running when the stored turn began. If as many of them are
running now as then, the calls of those that have ended count.

Turns that share a key are counted too. The run is held if one of them gets the exact prompt of another, or its whole
input. A strict run fails if a prompt has moved from one key to another, as it does if the keys are positions in a list.

A cancelled run is held only if it has stored effects ahead, since its cleanup could undo those for the wrong item.

After `repeat`, the loop is a new turn, and the stored one goes to the first later call that has its input.
"""

from __future__ import annotations

import asyncio
import math
import shlex
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from typing import Final, NamedTuple, cast
from weakref import WeakKeyDictionary

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick.errors import Invalid
from tallystick.integrations._loops.call_names import place_digest
from tallystick.integrations._loops.changes import may_have_handled_error, unasked_steps
from tallystick.integrations._loops.hidden_items import names_by_topic
from tallystick.integrations._loops.moves import Displaced, Inputs, Moves
from tallystick.integrations._loops.series import Series
from tallystick.integrations._loops.tool_variables import variables_of
from tallystick.runs.call import Call
from tallystick.runs.labels import repeat_key
from tallystick.runs.changes.divergence import Decision
from tallystick.runs.changes.newest_outcomes import Subtree, tasks_around
from tallystick.runs.dry_runs import is_dry_run
from tallystick.runs.origin import Origin
from tallystick.runs.identity import call_key
from tallystick.runs.identity import EVENT_WAITS, call_name, call_parts
from tallystick.runs.notes import BEGUN, DIVERGED, FAILURE, KEPT, Note
from tallystick.runs.pitfalls import warn_once
from tallystick.runs.scope import Scope, outside_runs
from tallystick.runs.history import StoredCall
from tallystick.workflows.cancellation import Cancellation
from tallystick.workflows.execution import execution_of

NEW_TURN: Final = "answer `repeat`. That begins a new turn, and a later call with the earlier input gets the stored one"

_WITHOUT_KEY: Final = "and no key says that it is the same turn"
_AFTER_NEW_CALL: Final = "after a call that is new or has changed"
_REPAIRED: Final = "in a turn that had failed"
_ONE_KEEP: Final = ". If you have only reworded its prompts, one `keep` covers its later stored turns too"
_SHARES_KEY: Final = "and its turns with that key have changed places"
_ONLY_IF_INSERTED: Final = ". That is right for an inserted turn. If you have removed or swapped turns, undo the deploy"
_HIDDEN_ITEM: Final = (
    "it gives agent {!r} the same input as in an earlier turn, and only the data in its tools or its context differs. "
    "If a deploy changed the order of such turns, one item would get the replies and approvals of another. Give each "
    "turn a key that names its item, and rename the workflow if it has open runs"
)
_LOOKS_EQUAL: Final = (
    "agent {!r} has several turns without a key whose inputs look equal. If they are for different items, which only "
    "an object, a closure or a graph's system prompt names, a deploy that reorders them gives an item the wrong turn. "
    "In that case, give each turn a key that names its item, and rename the workflow if it has open runs"
)
_REWORDED: Final = (
    "a replay gives agent {!r} another prompt or context for a stored turn with a key, and that turn keeps its replies "
    "and tool calls. A new wording is harmless. If the prompt has other data, or the key is only a position in a list, "
    "check what the run has done with that turn"
)


class Background(NamedTuple):
    """What a turn has beside its prompt.

    Attributes:
        topics: by their stored names, values such as its instructions and its history.
        tools: the functions or objects of its tools, and of a graph's nodes.
    """

    topics: Mapping[str, object]
    tools: Iterable[object]


@dataclass(slots=True)
class _ChangedPrompts:
    """By their digests, the prompts that an agent's keys have lost and gained in this replay, each with its key."""

    lost: dict[str, JSON] = field(default_factory=dict)
    gained: dict[str, JSON] = field(default_factory=dict)

    def have_moved(self, key: JSON, stored: str, given: str) -> bool:
        """Take the change of one turn, and return whether it shares a prompt with the change of another key."""
        self.gained[given] = key
        if stored:
            self.lost[stored] = key
        return self.lost.get(given, key) != key or self.gained.get(stored, key) != key


@dataclass(slots=True)
class _TurnsOfKey:
    """The stored turns with one key that a replay has used.

    Attributes:
        last: the first call of the last one, with the digest of the input that it has got now.
        changed: by the digests of their stored inputs, those that have got other inputs.
    """

    last: tuple[StoredCall, str] | None = None
    changed: dict[str, StoredCall] = field(default_factory=dict)


_turns_of_keys: Final[WeakKeyDictionary[Scope, dict[str, _TurnsOfKey]]] = WeakKeyDictionary()
_changed_prompts: Final[WeakKeyDictionary[Scope, dict[str, _ChangedPrompts]]] = WeakKeyDictionary()


class LoopInput:
    """What one loop was given, and which turn it therefore is.

    Args:
        name: that of its agent.
        place: its kind, its key and its position, as in `moves.py`.
        tasks: those whose outcomes can reach its input. The first one runs the agent.
        digests: that of its prompt and context together, and that of its prompt alone.
        check_order: gets a count, a topic and its details, and refuses them if they were stored for another turn.
        series: has the inputs of its agent's turns, unless it has a key.
        context: what its tools get, such as dependencies.

    Attributes:
        id: that of the loop. The count in this list can change until the loop's first call.
        is_in_doubt: a strict run has let its cancel pass a stored turn with another input, which mustn't be saved.
        caveat: what its hold says about the cost of `repeat`, beginning with a full stop.
        details_when_saved: if the loop's history may already have its turn, this returns what `add` may have got
            when that turn began.
    """

    def __init__(
        self,
        scope: Scope,
        name: str,
        place: tuple[str, str, int],
        tasks: Sequence[object],
        digests: tuple[str, str],
        check_order: Callable[[int, str, object], None],
        series: Series | None,
        context: object,
    ) -> None:
        kind, key, self._position = place
        self._scope, self._replay, self._name, self._tasks = scope, scope.run.replay, name, tasks
        self._moves, self._check_order, self._context = Moves(scope, kind, key), check_order, context
        self.id: Final[list[JSON]] = [kind, key, self._moves.count_at(self._position)]
        self.digest = self._prompt = digests[0]
        self._text, self._series, self._first_name = digests[1], series, ""
        self.caveat, self.is_in_doubt = "", False
        self.details_when_saved: Callable[[], Iterable[object]] | None = None
        self._offered = [each for each in self._moves.displaced if each.position <= self._position]
        self._around = tasks_around(scope)
        self._topics: dict[str, object] = {}
        self._lock, self._is_checked = asyncio.Lock(), False
        self._is_explained = False
        """A hold, a decision or a warning already covers the change of its input."""
        self._add_topic("prompt", None)

    @property
    def count(self) -> int:
        """The count of its turn, which is negative if `repeat` has begun that."""
        return cast("int", self.id[2])

    @property
    def to_store(self) -> str:
        """The digest of its input, and how many children of each task around it were running, for `_others_in`."""
        return "/".join([self.digest, *(str(float(each.others)) for each in self._around)])

    def add(self, details: object) -> None:
        """Take what else the loop was given, such as instructions. Call this before its first call."""
        self.digest = digest_of([self.digest, repr(details)])
        self._add_topic("details", details)

    def _add_topic(self, topic: str, details: object) -> None:
        self._topics[topic] = details
        if not self._offered:  # Otherwise, its turn isn't known yet.
            self._check_order(self.count, topic, details)

    def _take_turn(self) -> None:
        self.id[2], self._offered = self._moves.count_at(self._position), []
        for topic, details in self._topics.items():
            self._check_order(self.count, topic, details)

    def note_first_call(self, name: str) -> None:
        """Count the loop as an outcome of its caller, since a framework makes its calls in tasks of its own."""
        self._first_name, stored = name, self._replay.stored.get(name)
        self._replay.newest_outcomes.add(self._scope, "", stored.seq if stored else math.inf, self._tasks[0])

    def note_failure(self) -> None:
        """Remember the prompt of a failed turn with a key. A retry with a repaired one would continue the old turn."""
        notes, key = self._replay.notes, _failed_key(self._first_name)
        if self.id[1] and self._first_name and self._scope.run.workflow and not notes.get(BEGUN, key):
            notes.add(BEGUN, key, {"retries": self._replay.retries, "text": self._text})

    async def find_turn(self, label: str, place: JSON) -> None:
        """Take a displaced turn that has the loop's input, unless its own fits better. Name the loop's first call."""
        async with self._lock:
            if not (self._offered or self.details_when_saved):
                return
            with self._calling():
                own = self._first_call(label, place)
                inputs = _inputs_in(await self._origin_of(own)) if own else Inputs()
            self._match_saved_turn([inputs, *(each.inputs for each in self._offered)])
            if not self._offered:
                return
            is_other = inputs.whole not in ("", self.digest)  # After a rollback, a position gets its own turn back.
            offered = [each for each in self._offered if is_other or each.position < self._position]
            found = _best_fit(Inputs(self.digest, self._prompt), inputs, offered)
            if found and found.position == self._position:
                self._moves.swap(found, inputs, self._marks(found))
            elif found:
                self._moves.insert(self._position, found, self._marks(found))
            self._take_turn()

    def _match_saved_turn(self, turns: list[Inputs]) -> None:
        """A turn that its conversation already has is compared by the history in front of it."""
        stored = {each.whole for each in turns if each.prompt == self._prompt}
        details, self.details_when_saved = self.details_when_saved, None
        if details and stored and self.digest not in stored:
            digests = (digest_of([self._prompt, repr(each)]) for each in details())
            self.digest = next((each for each in digests if each in stored), self.digest)

    async def check(self, label: str, place: JSON) -> None:
        """Before the loop's first call, hold the run or warn if it may have another turn than its own."""
        async with self._lock:
            if not self._is_checked:
                with self._calling():
                    await self._check_turn(label, place)
                self._report_replaced_turn(label, place)
                self._note_later_turn(label, place)
                if self._series and self._series.repeats_input(self.digest):
                    warn_once(_LOOKS_EQUAL.format(self._name))
            self._is_checked = True

    async def check_background(self, label: str, place: JSON, background: Background) -> None:
        """Check what a turn without a key has beside its prompt, before the call that first uses it."""
        if not self._series:
            return
        series, turn = self._series, self._replay.stored.get(self._name_at(label, place, self.count))
        if not is_dry_run():  # Most deploys change instructions, so a check doesn't report that.
            await self._compare(series, turn, background.topics, "other instructions, or another history or config")
        names = names_by_topic(self._scope, variables := variables_of(background.tools))
        await self._compare(series, turn, names, "tools or nodes with other values in their objects or closures")
        if series.hidden_items.has_other_item(self._scope, self.digest, {**variables, "": self._context}):
            await self._ask_for_keys(label)

    async def _compare(self, series: Series, turn: StoredCall | None, topics: Mapping[str, object], what: str) -> None:
        """Warn if the turn gets the stored outcome of a call for other values of these topics."""
        for topic, value in topics.items():
            series.add_unordered(self._scope, self.count, topic, digest_of(repr(value)))
            if series.has_changed(self.count, topic):
                with self._calling():
                    if turn and not self._is_explained and await self._has_outcome(turn):
                        self._warn_of_other(what)
                    else:
                        series.renew(self._scope, self.count, only=topic)

    async def _ask_for_keys(self, label: str) -> None:
        """One decision covers all turns of the agent in this scope."""
        call, problem = Call(self._scope.caller(), label, ""), _HIDDEN_ITEM.format(self._name)
        key = digest_of(["hidden item", self._scope.id, self.id[0]])
        with self._calling():
            if self._cancel or not await self._replay.divergence.confirm(call, key, problem, "Cancel this run"):
                self._replay.notes.warn(f"a run has turns that a replay could mix up: {problem}")

    def _warn_of_other(self, what: str) -> None:
        self._replay.notes.warn(
            f"a replay gives a stored turn of agent {self._name!r} {what}. If they stand for another item, that item "
            "has got the wrong turn. A new wording is harmless. If your own code starts that agent, give each turn a "
            "key that names its item. Rename the workflow then, since a new key holds open runs"
        )

    def _note_later_turn(self, label: str, place: JSON) -> None:
        """Note the input of a further turn with one key. While it waits for a permit, no stored call shows that."""
        if self.id[1] and self.count > 1 and self._scope.run.workflow and not self._first_call(label, place):
            key, inputs = _opened_key(self._name_at(label, place, self.count)), Inputs(self.digest, self._prompt)
            if not is_dry_run():
                self._replay.notes.replace(BEGUN, key, inputs._asdict())

    def _report_replaced_turn(self, label: str, place: JSON) -> None:
        for each in self._moves.displaced if self.count < 0 and not self._scope.inside else ():
            old = self._replay.stored.get(self._name_at(label, place, each.turn))
            if old and each.position == self._position:
                self._replay.replaced_steps.add_turn(old, self._name_at(label, place, self.count))

    async def _check_turn(self, label: str, place: JSON) -> None:
        turn, series = self._first_call(label, place), self._series
        if turn and self._is_replayed(turn) and await self._has_other_input(turn):
            await self._diverge(turn, place, _AFTER_NEW_CALL)
        elif turn and (failed := self._retried_failure(turn)):
            if failed.value["text"] != self._text:
                await self._diverge(turn, place, _REPAIRED)
            else:
                self._replay.notes.withdraw([failed])
        elif series and (series.has_changed(self.count, "prompt") or series.has_changed(self.count, "context")):
            await self._check_without_key(series, label, place)
        elif not turn and self.count > 0 and (displaced := self._displaced_effects(label, place)):
            if not self._cancel:  # The cancel comes before a new turn can repeat anything.
                await self._offer_displaced(displaced, label, place)
        elif self.id[1] and self._replay.is_replay and self.count > 0:
            for part, given in (("prompt", self._prompt), ("whole", self.digest)):
                if await self._check_shared_key(turn, label, place, part, given):
                    return
            await self._check_other_keys(turn)

    async def _check_other_keys(self, turn: StoredCall | None) -> None:
        """Refuse or warn if the turn's prompt belongs to another key. No decision could sort out the earlier turns."""
        notes = self._replay.notes
        stored = (await self._stored_inputs(turn)).prompt if turn else ""
        if stored == self._prompt or (turn and notes.get(BEGUN, _kept_key(turn))):
            return
        changed = _changed_prompts.setdefault(self._scope, {}).setdefault(str(self.id[0]), _ChangedPrompts())
        if not changed.have_moved(self.id[1], stored, self._prompt):
            if stored and not is_dry_run():
                warn_once(_REWORDED.format(self._name))
            return
        problem = (
            f"a replay gives agent {self._name!r} a stored prompt under another key, so one item would get the turn of "
            "another, and effects could be repeated or skipped. A key must name its item, and not its position"
        )
        is_strict = self._replay.divergence.is_strict and not self._cancel
        if is_strict and not self._replay.was_retried_after(["moved prompt", self._scope.id, self.id[0]]):
            raise Invalid(
                f"{problem}. Bring back the earlier items before you retry the run, since a retry only warns",
                metadata={"field": "key", "loop": self._name},
            )
        notes.warn(problem)

    async def _stored_inputs(self, turn: StoredCall) -> Inputs:
        with self._scope.order.looking():
            await self._replay.stored.read_origins(turn.label)  # A long chat would otherwise read each by itself.
        return _inputs_in(turn.origin)

    async def _check_shared_key(self, turn: StoredCall | None, label: str, place: JSON, part: str, given: str) -> bool:
        """Compare the loop's digest for one part of `Inputs` with those of the other turns. Return True to stop."""

        async def stored(call: StoredCall) -> str:
            return cast("str", getattr(await self._stored_inputs(call), part))

        notes = self._replay.notes
        turns = _turns_of_keys.setdefault(self._scope, {}).setdefault(digest_of([*self.id[:2], part]), _TurnsOfKey())
        last, turns.last = turns.last, None
        if last and (earlier := await stored(last[0])) != last[1]:
            turns.changed[earlier] = last[0]
            if turn is None and last[1] == given:
                notes.replace(BEGUN, _reworded_key(*last), {})
        if turn and notes.get(BEGUN, _kept_key(turn)):
            return False
        if (taken := turns.changed.get(given)) and not (turn and await stored(turn) == given):
            # The code has got that turn already, so it is the next execution that applies the decision.
            notes.replace(BEGUN, _taken_key(taken), {})
            if self._replay.made_labels:
                notes.warn(
                    f"a replay has given a stored turn of agent {self._name!r} the input of another with the same "
                    "key. If that turn was unfinished, its last replies are to the wrong prompt"
                )
            advice = f"To give the first of them its own turn, {NEW_TURN}{self.caveat}{_ONLY_IF_INSERTED}"
            await self._ask_about([taken], _SHARES_KEY, advice)
            return True
        if turn and self._is_replayed(turn):
            if following := self._replay.stored.get(name := self._name_at(label, place, self.count + 1)):
                is_early = await stored(following) == given
            else:
                is_early = bool((opened := notes.get(BEGUN, _opened_key(name))) and opened.value[part] == given)
            is_early &= notes.get(BEGUN, _reworded_key(turn, given)) is None
            if (is_early or notes.get(BEGUN, _taken_key(turn))) and await stored(turn) != given:
                await self._diverge(turn, place, _SHARES_KEY, _ONLY_IF_INSERTED)
                return True
            turns.last = turn, given
        return False

    async def _check_without_key(self, series: Series, label: str, place: JSON) -> None:
        turn = self._replay.stored.get(self._name_at(label, place, self.count))
        self._is_explained = True
        if series.is_reworded or not (turn and await self._has_outcome(turn)):
            series.renew(self._scope, self.count)
        elif series.has_changed(self.count, "prompt"):
            if await self._diverge(turn, place, _WITHOUT_KEY, _ONE_KEEP):
                series.is_reworded = True
        else:  # A context often has values that mean nothing for the turn, such as a token that has been replaced.
            self._warn_of_other("another context or other dependencies")

    async def _has_outcome(self, turn: StoredCall) -> bool:
        """An earlier attempt at the step around the loop may have stored it in this execution."""
        if self._is_replayed(turn):
            return True
        found = await self._replay.log.find(turn.name) if self._scope.inside else None
        return found is not None and found.is_completed

    def _retried_failure(self, turn: StoredCall) -> Note | None:
        """Return the note of `note_failure` if the run has been retried since."""
        failed = self._replay.notes.get(BEGUN, _failed_key(turn.name))
        return failed if failed and failed.value["retries"] != self._replay.retries else None

    def _displaced_effects(self, label: str, place: JSON) -> dict[StoredCall, Displaced]:
        """Return the displaced turns that have made effects. Once the code has passed a later wait, none is its own."""
        waited_seq = self._replay.newest_outcomes.of_labels(self._scope, EVENT_WAITS)
        return {
            first: each
            for first, each in self._displaced(label, place).items()
            if first.seq > waited_seq and any(mark.value.get("is_effect") for mark in self._marks(each))
        }

    async def _offer_displaced(self, displaced: dict[StoredCall, Displaced], label: str, place: JSON) -> None:
        name = self._name_at(label, place, self.count)
        problem = f"it begins a new turn of agent {self._name!r}{_advice_on(displaced)}"
        call = Call(self._scope.caller(), label, "", name=name, key=digest_of(name))
        if decision := await self._decide(call, [*displaced], problem):
            if decision.keeps or decision.is_named:
                if self._series:
                    self._series.withdraw(self._scope, self.count)
                await self._apply(decision, displaced, place)
            else:
                self._moves.displace(self._position, Inputs(), decision.hold)
                self._take_turn()
            await self._replay.notes.write()

    async def _decide(self, call: Call, passed: list[StoredCall], problem: str) -> Decision | None:
        """Ask about a new turn. While it is held before its first call, its input mustn't count as a stored one."""
        decide = self._replay.divergence.decide
        note = self._series.withdraw(self._scope, self.count) if self._series else None
        decision = await decide(call, passed, problem) if decide else None
        if note:
            self._replay.notes.add(BEGUN, note.key, note.value)
        return decision

    async def repeat(self, turn: StoredCall, place: JSON, decision: Decision) -> None:
        """Make the loop a new turn, instead of the one whose first call is stored at this place.

        As with a step, the stored effects hold later ones too, unless the person has named the stored call.
        """
        notes, origin = self._replay.notes, await self._origin_of(turn)
        value = {"new": self._name_at(turn.label, place, self._moves.new_count), "passed": self._mark(self.count)}
        for each in (calls := await self._calls_of_turn(origin)):
            key = each.id if decision.is_named else repeat_key(each)
            notes.add(DIVERGED, key, {**value, "is_effect": bool(each.origin.effect)})
        if execution := execution_of(self._scope):
            execution.waits.cuts.close_questions_in({each.id for each in calls})
        self._moves.displace(self._position, Inputs() if decision.is_named else _inputs_in(origin), decision.hold)
        self._take_turn()
        await notes.write()

    @property
    def _cancel(self) -> Cancellation | None:
        execution = execution_of(self._scope)
        return execution.cancellation if execution and execution.cancellation.is_wanted else None

    def _is_replayed(self, turn: StoredCall) -> bool:
        """Return whether the loop would get the stored outcome of its own first call, and continue from there."""
        if (notes := self._replay.notes).get(KEPT, turn.id):
            return False
        return self._replay.has_result(turn.name) or bool(notes.get(FAILURE, call_key(call_parts(turn.name)[1], 1, 1)))

    async def _has_other_input(self, turn: StoredCall) -> bool:
        scope, replay = self._scope, self._replay
        kept = replay.notes.get(BEGUN, _kept_key(turn))
        if not (kept or self.id[1]) and replay.after_error(scope).is_of_later_work(turn.name):
            return True  # The digest can't see into every object, so two items may seem to have the same input.
        since_seq = (kept.seq or math.inf) if kept else turn.seq
        follows_new_call = replay.newest_outcomes.of_tasks(scope, self._tasks) > since_seq
        if not kept and may_have_handled_error(scope, turn):  # The call that had failed may be in any task.
            follows_new_call = True
        has_newer = any(each.newest_seq > since_seq for each in self._around)
        may_have_passed = not kept and replay.stored.may_have_unasked_before(scope, turn.seq)
        if not (follows_new_call or has_newer or may_have_passed):
            return False
        origin = await self._origin_of(turn)
        if _inputs_in(origin).whole in ("", self.digest) or (kept and kept.value["input"] == self.digest):
            return False
        follows_new_call |= any(
            seq > since_seq for seq in map(Subtree.settled_seq, self._around, _others_in(origin), strict=False)
        )
        return follows_new_call or (may_have_passed and await self._has_passed_step(turn))

    async def _diverge(self, turn: StoredCall, place: JSON, when: str, hint: str = "") -> bool:
        """Hold the run or warn. Return whether a person has answered `keep`."""
        self._is_explained = True
        advice = f"Unless both inputs mean the same, {NEW_TURN}{self.caveat}{hint}"
        if key := self.id[1]:
            advice = f"This turn has the key {key!r:.80}, so answer `keep` if you have only reworded it. {advice}"
        inputs = _inputs_in(await self._origin_of(turn))
        if inputs.whole == self.digest:
            advice = f"Both inputs look equal, but the stored turn seems to be that of a later item. {advice}"
        elif inputs.prompt == self._prompt:
            advice = f"Only its history, instructions or settings differ, and not its prompt or context. {advice}"
        displaced = self._displaced(turn.label, place)
        if inputs.prompt == self._prompt:
            displaced = {first: each for first, each in displaced.items() if each.inputs.prompt == self._prompt}
        advice += _advice_on(displaced) if displaced else ""
        if decision := await self._ask_about([turn, *displaced], when, advice):
            await self._apply(decision, displaced, place)
        if not is_dry_run():
            await self._replay.notes.write()
        return bool(decision and decision.keeps)

    async def _ask_about(self, turns: list[StoredCall], when: str, advice: str) -> Decision | None:
        """Return a person's decision about the first of these turns, or hold the run. Warn if it can't be held."""
        decide, key = self._replay.divergence.decide, _kept_key(turns[0])
        problem = (
            f"it gives agent {self._name!r} another input than before, {when}. The agent's stored replies, "
            "tool calls and approvals belong to the earlier input"
        )
        call = Call(self._scope.caller(), turns[0].label, "", name=turns[0].name, key=key)
        if cancel := self._cancel:
            await cancel.progress.load()
            decide = decide if cancel.progress.unasked_effect() else None
        decision = await decide(call, turns, f"{problem}. {advice}") if decide else None
        if not decision:
            self.is_in_doubt = cancel is not None and self._replay.divergence.is_strict
            outcome = "" if is_dry_run() else ", and the run uses them"  # A worker may hold the run instead.
            self._replay.notes.warn(f"a run goes another way in its replay: {problem}{outcome}", key)
        return decision

    async def _apply(self, decision: Decision, displaced: dict[StoredCall, Displaced], place: JSON) -> None:
        if chosen := displaced.get(turn := decision.stored):
            self._moves.insert(self._position, chosen, self._marks(chosen))
            self._take_turn()
        if decision.keeps:
            self._is_explained = True
            settled = [decision.hold, self._replay.notes.get(BEGUN, _failed_key(turn.name))]
            self._replay.notes.replace(BEGUN, _kept_key(turn), {"input": self.digest}, filter(None, settled))
            if self._series:
                self._series.renew(self._scope, self.count)
        else:
            await self.repeat(turn, place, decision)

    def _displaced(self, label: str, place: JSON) -> dict[StoredCall, Displaced]:
        """Return the turns that earlier calls have displaced and not replaced, by their first calls."""
        turns = (each for each in self._moves.displaced if each.position < self._position and each.inputs.whole)
        stored = self._replay.stored
        return {first: each for each in turns if (first := stored.get(self._name_at(label, place, each.turn)))}

    async def _has_passed_step(self, turn: StoredCall) -> bool:
        """Return whether the code has passed over an earlier step, in whatever task that was made."""
        scope = self._scope

        async def find() -> list[StoredCall]:
            steps = (each for each in await unasked_steps(scope) if each.seq < turn.seq)
            return [each for each in steps if not (each.origin.is_skippable or may_have_handled_error(scope, each))]

        return bool((passed := await find()) and await scope.run.replay.divergence.after_other_tasks(passed, find))

    async def _calls_of_turn(self, first: Origin) -> list[StoredCall]:
        """Return the stored calls of the loop's turn and those inside them, given the origin of its first one."""

        def is_own(stored: StoredCall) -> bool:
            origin = stored.origin
            if not origin.has_identity(digest_of(self.id[1:])) or origin.scope_id != self._scope.id:
                return False
            if origin.effect:
                return origin.effect == digest_of(self.id[0])
            if stored.label.startswith("model/"):
                return stored.label == f"model/{self._name}"
            return origin.identity == first.identity  # Only the input is left to show which agent has made it.

        with self._scope.order.looking():
            unasked = await self._replay.divergence.candidates.unasked(self._scope)
        own = {each.id for each in unasked if is_own(each)}
        return [each for each in unasked if not own.isdisjoint([each.id, *each.origin.outer_ids])]

    def _first_call(self, label: str, place: JSON) -> StoredCall | None:
        stored = self._replay.stored.get(self._name_at(label, place, self.count))
        return stored if stored and stored.seq else None

    def _name_at(self, label: str, place: JSON, count: int) -> str:
        digest = place_digest(label, place, self._scope.identity, [*self.id[:2], count])
        return call_name(self._scope.run.name, label, digest, 1)

    async def _origin_of(self, stored: StoredCall) -> Origin:
        with self._scope.order.looking():
            return await self._replay.origins.at(stored.seq) if stored.seq else stored.origin

    def _marks(self, turn: Displaced) -> list[Note]:
        mark = self._mark(turn.turn)
        return [each for each in self._replay.notes.of_kind(DIVERGED) if each.value.get("passed") == mark]

    def _mark(self, count: int) -> str:
        """Return the digest by which the notes about the calls of a displaced turn name it."""
        return digest_of([self._scope.id, *self.id[:2], count])

    @contextmanager
    def _calling(self) -> Iterator[None]:
        execution = execution_of(self._scope)
        with execution.suspension.calling(self._scope) if execution else nullcontext(), outside_runs():
            yield


def _kept_key(turn: StoredCall) -> str:
    return digest_of(["input", turn.name])


def _reworded_key(turn: StoredCall, prompt: str) -> str:
    """Return the key of the note that the code which has begun the next turn gave both turns this prompt."""
    return digest_of(["reworded", turn.name, prompt])


def _opened_key(first_call: str) -> str:
    return digest_of(["opened", first_call])


def _taken_key(turn: StoredCall) -> str:
    return digest_of(["taken", turn.name])


def _failed_key(first_call: str) -> str:
    return digest_of(["failed", first_call])


def _advice_on(displaced: Iterable[StoredCall]) -> str:
    return (
        ". An earlier `repeat` has displaced a turn that no call has taken. If this call is that turn with a changed "
        f"input, answer `keep --call {shlex.quote(next(iter(displaced)).short_name)}`"
    )


def _inputs_in(origin: Origin) -> Inputs:
    return Inputs(origin.turn_input.partition("/")[0], origin.identity.partition("/")[2])


def _others_in(origin: Origin) -> list[float]:
    """Return the counts of `to_store`. An earlier format has a string of the flags 0 and 1 there, and no counts."""
    counts = origin.turn_input.partition("/")[2]
    return [float(each) for each in counts.split("/")] if counts.strip("01") else []


def _best_fit(given: Inputs, own: Inputs, offered: list[Displaced]) -> Displaced | None:
    """The whole input counts first. A turn that shares only the prompt and context leads to another hold."""
    for at, digest in enumerate(given):
        found = next((each for each in offered if each.inputs[at] == digest), None)
        if own[at] == digest and not (found and at == 0):  # Turns with equal inputs keep their order.
            break
        if found:
            return found
    return None
