"""Notice that a call has got the stored result of another, because `identified_by` makes them equal.

Equal calls are counted, so an inserted one takes the result of the next, and the last one is made again. The digest of
all arguments, which is stored with each call, shows that. Calls of one method on different objects are equal too, and
so are those of closures. For these, `Call.owner` shows it. For arguments with the same JSON, `Call.classes` does.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Iterator
from typing import Final

from tallystick.errors import Invalid
from tallystick.runs.call import Call
from tallystick.runs.equal_calls import Origins
from tallystick.runs.hidden_fields import HIDDEN, content_hash
from tallystick.runs.identity import EDIT_CONTEXT, EVENT_WAITS, call_name, call_parts
from tallystick.runs.lasting import is_replayed_by
from tallystick.runs.log import StoredStep
from tallystick.runs.lookalikes import ADD_FIELD, has_lookalikes, has_objects, other_class, replaced_marks
from tallystick.runs.notes import EDIT
from tallystick.runs.pitfalls import warn_once
from tallystick.runs.scope import Scope
from tallystick.runs.step_function import StepCall, StepFunction
from tallystick.runs.stored_calls import StoredCall, StoredCalls

_COMPARED: Final = 100
_OTHER_OWNER: Final = (
    "{} has got a call that was stored while its `self` or its captured variables had other values. Those don't "
    "identify a call. If they say whom the call is for, this call hasn't been made, so make that value {}"
)
_OTHER_CLASS: Final = (
    "{} has got a call that was stored for a value with the same JSON, but with another class or other fields of a "
    "subclass. That is right if you have only renamed the class. Otherwise this call hasn't been made, so {}"
)
MADE_OTHERWISE: Final = (
    "a replay passes other arguments to {} than those with which its effect was made. If later code relies on them, as "
    "a refund does on an amount, let that step return them, and use its result"
)
_OTHER_ARGUMENTS: Final = (
    "step {} was skipped, because it has happened for the same once_per with other arguments. The code has got that "
    "call's result, so check whether it reports something that hasn't happened. If both calls are to happen, add the "
    "argument that differs to once_per. If you mean to skip it, ask the step's done() before you call it"
)
_ONLY_HIDDEN: Final = (
    "this run calls {} with values that differ only in " + HIDDEN + ". Their JSON is the same, so {}. Pass what "
    "distinguishes them as a plain argument{}"
)


class MixUps:
    """Compares the equal calls of one execution with the stored ones.

    Attributes:
        asked_with: for each stored call that was asked for, `Call.given` of the call that got it.
        has_waited: the code has reached a wait that has no outcome, so it is as far as earlier executions got.
        taken_by_other_class: the names of new calls whose stored one has gone to an argument of another class.
    """

    def __init__(self, stored: StoredCalls, origins: Origins) -> None:
        self.asked_with: Final[dict[StoredCall, str]] = {}
        self.has_waited = False
        self.taken_by_other_class: Final[set[str]] = set()
        self._stored, self._origins = stored, origins
        self._highest_counts: dict[tuple[Scope, str], int] = {}
        self._own_calls: dict[str, StoredCall] = {}
        """By the name of a new call, the stored call of the same owner, which another one has got."""
        self._of_other_owners: dict[str, dict[str, StoredCall]] = {}
        """By their digests and then their owners, the stored calls whose results have gone to other owners."""
        self._of_other_classes: dict[tuple[str, str], StoredCall] = {}
        """The same by their digests and the marks of their classes."""
        self._is_unclear: dict[str, bool] = {}
        self._first_contents: dict[tuple[str, str], int] = {}

    async def check_owner(self, call: Call) -> None:
        """Warn if a call gets what was stored for another object or closure. Other settings look the same."""
        if call.once_per:
            ended_seq = call.found.ended_seq if call.found and call.found.is_completed else 0
            if ended_seq and (await self._origins.at(ended_seq)).owner not in ("", call.owner):
                call.caller.scope.run.warn(_OTHER_OWNER.format(call.label, "an argument in once_per"))
        elif stored := self._stored.get(call.name):
            await self._stored.read_origins(call.label)
            if stored.origin.owner not in ("", call.owner):
                self._of_other_owners.setdefault(call.digest, {})[stored.origin.owner] = stored
                warn_once(_OTHER_OWNER.format(call.label, "its key" if call.label == EDIT_CONTEXT else "an argument"))
        elif own := self._of_other_owners.pop(call.digest, {}).get(call.owner):
            # Later calls don't count, since a counter that the step raises passes through its stored values again.
            self._own_calls[call.name] = own

    async def check_once_arguments(self, call: Call, once: StepCall) -> None:
        """Warn if a step with `once_per` gets the result of an earlier call that had other arguments."""
        own, ended_seq = self._stored.lasting.get(call.name), call.found.ended_seq if call.found else 0
        if not (ended_seq and (given := once.free_digest)) or (await self._origins.at(ended_seq)).given in ("", given):
            return
        if own and is_replayed_by(own, call):
            warn_once(MADE_OTHERWISE.format(call.label))
        else:
            call.caller.scope.run.warn(_OTHER_ARGUMENTS.format(call.label))

    def warn_of_hidden_difference(self, call: Call, classes: str, values: list[object]) -> None:
        """Warn if this execution has made an equal call whose values differ in what their JSON hides."""
        content = content_hash(values)
        if self._first_contents.setdefault((call.digest, classes), content) != content:
            once = "only the first call is made", ", and name it in once_per"
            other = "a deploy that adds or reorders such calls makes one twice and skips another", ""
            call.caller.scope.run.replay.notes.warn(
                _ONLY_HIDDEN.format(call.label, *(once if call.once_per else other))
            )

    def minds_classes(self, call: Call) -> bool:
        """Return whether the stored classes are worth reading. They aren't for a plain step with clear annotations."""
        if not has_objects(call.classes):
            return False
        if call.effect or not call.step:
            return True
        if call.label not in self._is_unclear:
            allowed = [*call.step.step.classes()]
            self._is_unclear[call.label] = not allowed or has_lookalikes(allowed)
        return self._is_unclear[call.label]

    async def counts_for_classes(self, call: Call) -> Iterator[int]:
        """Return the counts of equal calls, without those that were stored for another class of the annotation."""
        await self._stored.read_origins(call.label)
        run, digest = call.caller.scope.run.name, call.digest

        def fits(count: int) -> bool:
            stored = self._stored.get(call_name(run, call.label, digest, count))
            return not (
                stored and call.step and other_class(stored.origin.classes, call.classes, call.step.step.classes())
            )

        return filter(fits, itertools.count(1))

    async def check_classes(self, call: Call) -> None:
        """Warn if a call gets what was stored for another class, which may also be the former name of its own."""
        if call.once_step:
            await self.check_once_classes(call.caller.scope, call.once_step.step, call.classes, call.found)
        elif stored := self._stored.get(call.name):
            await self._stored.read_origins(call.label)
            if replaced_marks(stored.origin.classes, call.classes) and not call.is_kept:
                self._of_other_classes[call.digest, stored.origin.classes] = stored
                warn_once(_OTHER_CLASS.format(call.label, ADD_FIELD))
        elif own := self._of_other_classes.pop((call.digest, call.classes), None):
            self.taken_by_other_class.add(call.name)
            self._own_calls[call.name] = own

    async def check_once_classes(self, scope: Scope, step: StepFunction, own: str, found: StoredStep | None) -> None:
        """Do the same for a step with `once_per`. Raises `Invalid` if the stored value is known to be another one."""
        stored = await self._origins.once_classes(found) if found else ""
        if other := other_class(stored, own, step.classes()):
            raise Invalid(
                f"step {step.label} happens once per value, and was called with a value of type {other} that has the "
                f"same JSON as this one, so both would count as one. To make this call, {ADD_FIELD}",
                metadata={"step": step.label},
            )
        if replaced_marks(stored, own):
            scope.run.warn(_OTHER_CLASS.format(step.label, "name values in once_per that distinguish the calls"))

    async def with_arguments(self, call: Call) -> dict[int, StoredCall]:
        """If `identified_by` makes several calls equal, return the stored ones that had all arguments of this one."""
        is_one_of_several = call.given and self._origins.has_count(call.digest, 1 if call.count > 1 else 2)
        return await self._stored.with_arguments(call.label, call.digest, call.given) if is_one_of_several else {}

    async def _taken_by_others(self, call: Call) -> list[StoredCall]:
        """Return those of them whose results have gone to calls with other arguments."""
        exact = await self.with_arguments(call)
        newest = () if call.count in exact else itertools.islice(reversed(exact.values()), _COMPARED)
        return [each for each in newest if self.asked_with.get(each, call.given) != call.given][::-1]

    async def shown_by(self, call: Call) -> StoredCall | None:
        """For a call that is stored, return a stored call that turns out to have gone to the wrong one."""
        key, stored = (call.caller.scope, call.digest), self._stored.get(call.name)
        if call.count in (exact := await self.with_arguments(call)):
            self._highest_counts[key] = call.count
            return None
        if taken := await self._taken_by_others(call):
            return taken[0]
        is_later = bool(call.step) and min(exact, default=0) > call.count  # The calls before its own were removed.
        has_shifted = is_later or self._highest_counts.get(key, 0) > call.count
        return stored if stored and stored.origin.given and has_shifted else None

    async def has_other_arguments(self, call: Call, stored: StoredCall) -> bool:
        """Return whether the stored call is known to have had other arguments. This reads its origin."""
        await self._stored.read_origins(call.label)
        return stored.origin.given not in ("", call.given)

    async def has_shifted_in_step(self, call: Call, stored: StoredCall) -> bool:
        """A step may read other items when it runs again. Return whether a counted call there has other arguments."""
        is_counted = bool(call.caller.scope.inside and call.step and call.step.step.identified_by == ())
        return is_counted and await self.has_other_arguments(call, stored)

    async def is_other_edit_in_step(self, call: Call, stored: StoredCall) -> bool:
        """Return whether a step runs again, and its edit has other values than the one that it has made."""
        if call.label != EDIT_CONTEXT or not call.caller.scope.inside:
            return False
        was_made = call.caller.scope.run.replay.notes.get(EDIT, stored.id) is not None
        return was_made and await self.has_other_arguments(call, stored)

    async def left_over(self, unasked: list[StoredCall]) -> list[StoredCall]:
        """Return those unasked steps that have followed an equal one whose result has gone to other arguments."""
        if not (left := [each for each in unasked if each.origin.given and not each.origin.effect]):
            return []
        for label in {each.label for each in left}:
            await self._stored.read_origins(label)
        changed = (each for each, given in self.asked_with.items() if each.origin.given not in ("", given))
        digests = {call_parts(each.name)[1] for each in changed if not each.lasting}
        return [each for each in left if call_parts(each.name)[1] in digests]

    async def is_later_edit(self, call: Call, stored: StoredCall) -> bool:
        """Return whether an edit has other values than the stored one, and follows a wait that ended after that."""
        return (
            call.label == EDIT_CONTEXT
            and _follows_later_wait(call, stored)
            and await self.has_other_arguments(call, stored)
        )

    async def before(self, call: Call) -> list[StoredCall]:
        """For a new call, return the stored ones that may be its own, though other calls have got their results."""
        if own := self._own_calls.get(call.name):
            return [own]
        return await self._taken_by_others(call) or await self._displaced(call)

    async def _displaced(self, call: Call) -> list[StoredCall]:
        """Return the equal call before a new one if it has changed, unless the replay has met all that followed it."""
        scope, stored = call.caller.scope, self._stored
        if self.has_waited or not (call.given and call.step):
            return []
        before = stored.get(call_name(scope.run.name, call.label, call.digest, call.count - 1))
        if before is None or before.step is None or before not in self.asked_with:
            return []
        await self.with_arguments(call)  # This reads its origin.
        if before.origin.given in ("", self.asked_with[before]):
            return []
        went_on = any(each.seq > stored.asked_seq for each in await stored.unasked_after(scope, before.name))
        return [before] if went_on or stored.asked_seq == before.seq else []


def is_later_read(call: Call, stored: StoredCall) -> bool:
    """Return whether a read gets what was stored before a wait, although its task is now past that wait."""
    scope = call.caller.scope
    if not (scope.run.workflow and _follows_later_wait(call, stored)):
        return False
    if call.caller.is_thread:
        return not scope.run.threads  # Otherwise, the wait may be that of another thread.
    return stored.seq < scope.run.replay.newest_outcomes.of_tasks(scope, [asyncio.current_task()])


def _follows_later_wait(call: Call, stored: StoredCall) -> bool:
    scope = call.caller.scope
    return 0 < stored.seq < scope.run.replay.newest_outcomes.of_labels(scope, EVENT_WAITS)
