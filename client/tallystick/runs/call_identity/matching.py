"""Finds the stored call that a call of the code repeats, and gives the call its name.

A call is found by its function, the arguments that identify it, the step around it and its count. The name has a digest
of all that. If the code declares other identifying arguments than it did, their single digests find the call.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import defaultdict, deque
from collections.abc import Iterator
from typing import Final

from tallystick._model.digests import digest_of
from tallystick.runs.call import Call
from tallystick.runs.call_identity.identity import call_name, call_parts, stored_label
from tallystick.runs.decisions import Decision, Decisions
from tallystick.runs.history import RunHistory, StoredCall
from tallystick.runs.retries.skipped_work import is_of_other_work
from tallystick.runs.scope import Scope
from tallystick.runs.serialization.lookalikes import replaced_marks

CLASSES: Final = "$classes"
"""Names the classes of a call's arguments, which count as a further argument."""


def differing(call: Call, stored: StoredCall) -> list[str]:
    """Return the identifying arguments that are known to differ between a call and a stored one."""
    before, step = stored.arguments, call.step
    names = [CLASSES] if replaced_marks(stored.origin.classes, call.classes) else []
    if step is None:
        return names
    names += [name for name in step.step.further_arguments if before.get(name) not in (None, call.arguments[name])]
    if stored.is_old:
        return names
    if step.step.identified_by is None:
        own = [name for name in call.arguments | before if name not in step.step.further_arguments]
        return [name for name in own if before.get(name) != call.arguments.get(name)] + names
    return [name for name in step.identity if name not in before or before[name] != call.arguments.get(name)] + names


def may_be_for_same_item(call: Call, stored: StoredCall) -> bool:
    """Take a call that names its item, and return False if a stored call is known to have been for another one."""
    if stored.is_old and not stored.origin.given:  # The digest in its name may be that of all arguments.
        return True
    return call.step is not None and not (stored.is_old or differing(call, stored))


class Matching:
    """Searches the history for the calls of one execution."""

    def __init__(self, run: str, history: RunHistory, decisions: Decisions) -> None:
        self._run, self._history, self._decisions = run, history, decisions
        self._reworded: set[str] = set()
        """The arguments with which a call has got a stored one that had others."""

    def take_count(self, call: Call) -> int:
        """Count a call among equal ones. Of those that only `identified_by` makes equal, the closest one is its own."""
        scope = call.caller.scope
        if call.given and call.step and self._history.has_label(call.label) and not self._is_counted(call):
            counts = self._with_arguments(scope, call.label).get((call.digest, call.given))
            while counts:
                if scope.counts.take_if_free(call.digest, count := counts.popleft()):
                    return count
            name = call_name(self._run, call.label, call.digest, scope.counts.lowest_free(call.digest))
            if (stored := self._history.find(name)) and is_of_other_work(call, stored):
                call.digest = digest_of([call.digest, "retry"])
        return scope.counts.next(call.digest)

    async def take_stored(self, call: Call) -> None:
        """Give a counted step the digest and the count of the stored call that it repeats, if those are others."""
        while stored := self._history.find(name := self._name_of(call)):
            if not self._is_other(call, stored):
                return
            # Only its classes or a further argument differ, so it needs another name.
            further = [call.arguments[each] for each in call.step.step.further_arguments] if call.step else []
            if not further:  # The call with the stored classes may still come.
                call.caller.scope.counts.release(call.digest, call.count)
            call.digest = digest_of([call.digest, call.classes, call.module, *further])
            call.count = call.caller.scope.counts.next(call.digest)
        if call.step is None or digest_of(name) in self._decisions.allow:
            return
        if len(found := [*itertools.islice(self._declared(call), 2)]) > 1:
            for _ in range(2):  # A parallel call whose arguments haven't changed has the better right.
                await asyncio.sleep(0)
            found = [*itertools.islice(self._declared(call), 2)]
        if len(found) == 1 or (found and not _has_parallel_twin(call)):
            call.digest = call_parts(found[0].name)[1]
            call.count = self.take_count(call)

    def keep_counting(self, call: Call) -> Decision | None:
        """Take a named call, and return what to store if its record would attract an earlier call in a replay.

        That happens in a loop whose calls all have the same arguments, once a deploy has changed those.
        """
        if not (call.given and call.step and self._history.has_label(call.label)) or self._is_counted(call):
            return None
        if (stored := self._history.find(call.name)) is None:
            return Decision(counted=[_arguments_key(call)]) if _arguments_key(call) in self._reworded else None
        if stored.origin.given != call.given:
            self._reworded.add(_arguments_key(call))
        return None

    def _is_counted(self, call: Call) -> bool:
        return bool(self._decisions.counted) and _arguments_key(call) in self._decisions.counted

    def take_kept(self, call: Call) -> None:
        """Give a named call the name of the stored one that a person has chosen for it."""
        keep, scope = self._decisions.keep, call.caller.scope
        name = keep.get(digest_of(call.name))
        if name is None and (kept := self._history.find(keep.get(stored_label(call.label), ""))):
            is_due = kept.origin.scope_id == scope.id and kept.id not in scope.asked
            is_new = not (self._history.find(call.name) or digest_of(call.name) in self._decisions.allow)
            name = kept.name if is_due and is_new else None
        if name is not None:
            call.name = name
            if name.startswith(self._run):
                _, call.digest, call.count = call_parts(name)
                scope.counts.take_if_free(call.digest, call.count)

    def _name_of(self, call: Call) -> str:
        return call_name(self._run, call.label, call.digest, call.count)

    def _is_other(self, call: Call, stored: StoredCall) -> bool:
        """Take a stored call of the same name, whose identifying arguments therefore have the same JSON."""
        if stored.origin.module in call.twins:
            return True
        further = {CLASSES, *(call.step.step.further_arguments if call.step else ())}
        if not (call.classes or len(further) > 1):
            return False
        return not (further - self._decisions.ignore.get(stored.label, set())).isdisjoint(differing(call, stored))

    def _declared(self, call: Call) -> Iterator[StoredCall]:
        """Yield the calls that are left and differ only in arguments which don't identify this one, oldest first."""
        ignored = self._decisions.ignore.get(stored_label(call.label), set())
        # Without the digests of single arguments, only a step that none of them identifies is found.
        needs_digests = call.step is None or call.step.step.identified_by != ()
        for each in self._history.unasked(call.caller.scope, call.label):
            is_other = call_parts(each.name)[1] == call.digest or each.origin.module in call.twins
            is_known = not (each.is_old and needs_digests) and each.id not in self._decisions.drop
            is_equal = is_known and not is_other and ignored.issuperset(differing(call, each))
            if is_equal and (ignored or not is_of_other_work(call, each)):
                yield each

    def _with_arguments(self, scope: Scope, label: str) -> dict[tuple[str, str], deque[int]]:
        """Return the counts of a scope's stored calls of a step, by their digests and those of all their arguments."""
        if (found := scope.by_arguments.get(label)) is None:
            found = scope.by_arguments[label] = defaultdict(deque)
            for each in sorted(self._history.unasked(scope, label), key=lambda each: call_parts(each.name)):
                _, digest, count = call_parts(each.name)
                found[digest, each.origin.given].append(count)
        return found


def _arguments_key(call: Call) -> str:
    return digest_of([call.caller.scope.identity, call.label, call.given])


def _has_parallel_twin(call: Call) -> bool:
    """Return whether an equal call is in progress. The order of the log doesn't say which stored call is whose."""
    others = (each.step for each in call.caller.scope.calling if each is not call and each.label == call.label)
    return any(each and call.step and each.identity == call.step.identity for each in others)
