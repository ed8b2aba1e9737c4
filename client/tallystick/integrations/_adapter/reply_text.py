"""Replaces the text of a model's reply in the run's output after a guardrail has changed it."""

from __future__ import annotations

from tallystick._connection.calls import REFUSE_WRITE
from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick.integrations._adapter.call_names import first_call_name, place_digest
from tallystick.integrations._adapter.loop import Loop
from tallystick.runs.call_identity.identity import call_name
from tallystick.runs.notes import BEGUN
from tallystick.runs.scope import Scope, outside_runs
from tallystick.workflows.execution import execution_of


async def replace_texts(loop: Loop, scope: Scope, texts: dict[str, str]) -> None:
    """Replace the output of the calls with these names, and wait until that is stored."""
    if execution := execution_of(scope):
        for name, text in texts.items():
            with (call := Scope(scope.run, name)).entered():
                loop.emit(text)  # The first value of an attempt withdraws the earlier ones.
            execution.control.output.end_text(call)
            if not text:
                execution.control.output.begin_attempt(call, 1)
        await execution.control.output.flush_all()


class ReplyText:
    """The text of one reply in a loop that each replay passes through again.

    A note stands for each revision, so that a replay sends nothing. With a step, a changed hook could hold the run.
    """

    def __init__(self, loop: Loop, scope: Scope, step: int) -> None:
        self._loop, self._scope, self._step, self._revisions = loop, scope, step, 0
        self._calls: dict[str, str] = {}
        self._label = ""
        self._place: JSON = None

    def begin(self, label: str, place: JSON) -> None:
        """Record that a model call begins. A hook may make several calls for one reply."""
        self._label, self._place = label, place

    def add(self, text: str) -> None:
        """Record what that call has emitted."""
        digest = place_digest(self._label, self._place, self._scope.identity, self._loop.id)
        count = max(1, self._scope.counts.lowest_free(digest) - 1)
        self._calls[call_name(self._scope.run.name, self._label, digest, count)] = text

    async def revise(self, text: str) -> None:
        """Leave only this text of the reply in the output."""
        scope, notes = self._scope, self._scope.run.replay.notes
        if not (execution := execution_of(scope)) or execution.suspension.over.done() or REFUSE_WRITE.get():
            return
        # A hook can make a reply without calling the model.
        names = [*self._calls] or [first_call_name("reply", self._step, scope.identity, self._loop.id)]
        note = notes.get(BEGUN, key := digest_of(["revision", names[-1], self._revisions + 1]))
        shown = note.value["text"] if note else digest_of("".join(self._calls.values()))
        self._calls = {**dict.fromkeys(names, ""), names[-1]: text}
        if shown != digest_of(text):
            with execution.suspension.calling(scope), scope.order.looking(), outside_runs():
                await replace_texts(self._loop, scope, self._calls)
                notes.replace(BEGUN, key, {"text": digest_of(text)})
                await notes.write()
        self._revisions += 1

    def withdraw(self) -> None:
        """Withdraw a reply that is cut off before its checks have ended. In a retry, `revise` brings it back."""
        scope, notes = self._scope, self._scope.run.replay.notes
        if not (execution := execution_of(scope)) or execution.suspension.over.done() or REFUSE_WRITE.get():
            return
        if self._label:
            self.add("")
        if names := [*self._calls]:
            for name in names:
                execution.control.output.begin_attempt(Scope(scope.run, name), 1)
            key, later = (digest_of(["revision", names[-1], self._revisions + ahead]) for ahead in (1, 2))
            notes.replace(BEGUN, key, {"text": None}, filter(None, [notes.get(BEGUN, later)]))
