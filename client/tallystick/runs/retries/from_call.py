"""A retry from a call: the run makes that call again, although its outcome is stored, and then goes its new way.

Stored steps never change, so a call that is made again gets another name, which follows from its earlier one. A note
names the call. The calls that came between its outcome and that note are superseded, so the code may leave them out:

| a stored call                                                      | if the code makes it                          |
| the chosen one, and each step around it                            | it is made again; equal calls in it are found |
| a later question, and a later model call of the same turn          | it is made again                              |
| another later model call                                           | it is made again if its arguments differ      |
| any other later call                                               | it keeps its outcome if it is equal           |

The run is held before a new call of a function that has a superseded call which the code has not repeated.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from tallystick._model.digests import digest_of
from tallystick._model.divergence import Divergence
from tallystick.runs.call import Call
from tallystick.runs.call_identity.identity import ASK, IN_LOOP, call_name, call_parts, name_again, stored_label
from tallystick.runs.call_identity.labels import APPROVAL, OF_ADAPTERS, OVERWRITES
from tallystick.runs.call_identity.matching import may_be_for_same_item
from tallystick.runs.decisions import Decision
from tallystick.runs.divergence import Difference
from tallystick.runs.history import THIS_EXECUTION, StoredCall
from tallystick.runs.notes import AGAIN
from tallystick.runs.outliving_steps import origin_at

if TYPE_CHECKING:
    from tallystick.runs.replay import Replay

_OF_REPLIES: Final = ("model/", "output/", "withdraw/")
"""An adapter finds these calls by their place in a turn, whatever has led to them."""


class _Retry(NamedTuple):
    """One such retry. It supersedes the calls inside the chosen one, and those between two seqs."""

    chosen: StoredCall
    since_seq: int
    until_seq: int

    def supersedes(self, call: StoredCall) -> bool:
        begun_seq = call.step.begun_seq if call.step else call.seq  # A failed call may have been attempted since.
        return begun_seq < self.until_seq and (call.seq > self.since_seq or self.chosen.id in call.origin.outer_ids)


class FromCall:
    """Applies all such retries of a run to one execution, before its code begins.

    Attributes:
        replaced: the names of the stored calls that are made again, whatever their arguments are.
    """

    def __init__(self, replay: Replay) -> None:
        self._replay, history = replay, replay.stored
        self._retries = [
            _Retry(chosen, (chosen.step and chosen.step.ended_seq) or chosen.seq, note.seq or THIS_EXECUTION)
            for note in replay.notes.of_kind(AGAIN)
            if (chosen := history.find(note.value["call"]))
        ]
        self.replaced: Final = {each.name: each for retry in self._retries for each in self._replaced_by(retry)}
        self._first_names: dict[str, str] = {}
        self._new_names: dict[str, str] = {}
        self._allowed: set[str] = set()
        for name, stored in self.replaced.items():
            while name in self.replaced:
                name = name_again(name)
            replay.redirect(stored, name)

    def _replaced_by(self, retry: _Retry) -> list[StoredCall]:
        calls, chosen = self._replay.stored.all, retry.chosen
        own = [each for each in calls if each is chosen or each.id in chosen.origin.outer_ids]
        turns = {_turn(each) for each in own if each.label.startswith(OF_ADAPTERS)}

        def is_replaced(call: StoredCall) -> bool:
            is_of_turn = _turn(call) in turns or chosen.id in call.origin.outer_ids
            is_question = call.label == ASK or call.label.startswith(APPROVAL)
            return is_question or (is_of_turn and call.label.startswith(_OF_REPLIES))

        return own + [each for each in calls if retry.supersedes(each) and is_replaced(each)]

    def supersedes(self, call: StoredCall) -> bool:
        """Return whether a stored call belongs to a way that the run has left."""
        return any(each.supersedes(call) for each in self._retries)

    def identity_of(self, name: str) -> str:
        """Return `Scope.identity` for a step. One that is made again keeps its inner steps and its key."""
        return self._first_names.get(name, name)

    def present_name(self, name: str) -> str:
        """Return the name that a call has got in place of this one, since it has other arguments."""
        return self._new_names.get(name, name)

    def rename_replaced(self, call: Call) -> bool:
        """Give a counted call a new name if the stored one is replaced, and return whether it is."""
        first = call_name(self._replay.run_name, call.label, call.digest, call.count)
        if first not in self.replaced:
            return False
        call.name = first
        while call.name in self.replaced:
            _rename(call)
        self._first_names[call.name] = first
        if call.label.startswith(APPROVAL):  # Its adapter looks for the first name.
            call.caller.scope.record_call(first)
        return True

    def rename_changed(self, call: Call) -> None:
        """Give a named call a new name if a superseded one has that name, but isn't equal to it."""
        history, first = self._replay.stored, call.name
        while (stored := history.find(call.name)) and self._differs(call, stored):
            # If the retry has gone on without making it again, then only a later deploy has changed its arguments.
            if history.find(name_again(call.name)) is None and self._has_gone_on(call):
                break
            _rename(call)
        if call.name != first:
            self._new_names[first] = call.name

    def _differs(self, call: Call, stored: StoredCall) -> bool:
        origin, step = stored.origin, stored.step
        # An unfinished effect has to be repeated with its key.
        if not (call.step and step and (step.is_completed or not origin.effect) and self.supersedes(stored)):
            return False
        is_inside = any(each.chosen.id in origin.outer_ids and each.supersedes(stored) for each in self._retries)
        has_other_arguments = origin.given not in ("", call.given) or origin.tool_input not in ("", call.tool_input)
        return has_other_arguments or (is_inside and call.step.step.asks_model)

    def _has_gone_on(self, call: Call) -> bool:
        scope = call.caller.scope
        newest = self._replay.journal.cursor(scope).required[:1]
        until_seq = max(each.until_seq for each in self._retries)
        return any(each.seq > until_seq and each.id not in scope.asked for each in newest)

    async def check(self, call: Call) -> None:
        """Hold the run before a call that has had its turn, if the run has made it with other arguments."""
        replay, scope, own_id = self._replay, call.caller.scope, digest_of(call.name)
        if call.once_step:
            await self._check_once(call)
        # A tool that asks for its approval is called again at the same place, and one decision covers both calls.
        is_tool = call.step is not None and call.step.step.is_tool
        same = digest_of([scope.id, call.label, call.step.identity]) if call.step and is_tool else own_id
        if own_id in replay.journal.decisions.allow:
            self._allowed.add(same)
        is_known = call.has_outcome or replay.stored.find(call.name) or call.name in self._first_names
        if is_known or same in self._allowed or not _is_guarded(call):
            return
        label = stored_label(call.label)
        earlier = [
            each
            for each in replay.stored.all
            if each.label == label and self.supersedes(each) and each.is_unasked(scope) and _may_have_happened(each)
        ]
        if call.step and call.step.step.identified_by not in (None, (), IN_LOOP):
            earlier = [each for each in earlier if may_be_for_same_item(call, each)]
        if earlier:
            choices = {"repeat": Decision(allow=[own_id])}
            message = f"The retried run calls {label} with other arguments than it did before, and has undone nothing."
            message += " Choose `repeat` to make this call too"
            if len(earlier) == 1 and not (call.once_per is not None or earlier[0].is_lasting):
                choices["keep"] = Decision(keep={own_id: earlier[0].name})
                message += ", or `keep` to use the earlier outcome"
            await replay.journal.hold(
                scope, Difference(Divergence("retried_call", f"{message}.", label, label), choices)
            )

    async def _check_once(self, call: Call) -> None:
        """A step with `once_per` is never made twice, so a person can only accept the earlier call."""
        replay, stored = self._replay, self._replay.stored.lasting.get(call.name)
        if not (call.once_step and call.found and call.found.is_completed and stored and self.supersedes(stored)):
            return
        if (await origin_at(replay.log, call.found.ended_seq)).given not in ("", call.once_step.free_digest):
            message = (
                f"The retried run calls {call.label} with other arguments than it did before, but that step happens "
                "only once. Choose `keep` to use the earlier outcome, or cancel the run."
            )
            doubt = Divergence("retried_call", message, call.label, call.label)
            await replay.journal.confirm(call.caller.scope, digest_of([AGAIN, call.name]), doubt, ["keep"])


def _rename(call: Call) -> None:
    call.name = name_again(call.name)
    call.digest = call_parts(call.name)[1]


def _turn(call: StoredCall) -> tuple[str, str]:
    return call.origin.scope_id, call.arguments.get(IN_LOOP[0], "")


def _is_guarded(call: Call) -> bool:
    """Asking a model again is the purpose of such a retry, and a later write of a value replaces the earlier one."""
    if call.step and not call.effect and (call.step.step.asks_model or not call.runs_program):
        return False
    return call.does_work and call.label not in OVERWRITES


def _may_have_happened(call: StoredCall) -> bool:
    return bool(call.origin.effect) or (call.step is not None and call.step.is_completed)
