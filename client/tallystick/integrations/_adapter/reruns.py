"""Notice an effect that is repeated with another key, because the code reruns a failed turn or a model calls again."""

from __future__ import annotations

from typing import Final, cast
from weakref import WeakKeyDictionary

from tallystick._model.digests import digest_of
from tallystick._warnings import WarningCode
from tallystick.errors import Invalid
from tallystick.runs.notes import BEGUN
from tallystick.runs.scope import Action, Scope
from tallystick.workflows.execution import Execution

_FAILED: Final[WeakKeyDictionary[Scope, dict[str, list[str]]]] = WeakKeyDictionary()
"""By their key and input, the names of the turns that have failed in a scope. A replay fails them again."""


class Reruns:
    """The effects of one turn, and of the failed ones before it that had the same key and input.

    Attributes:
        turn: names the turn within its run.
    """

    def __init__(self, scope: Scope, turn: str, request: str) -> None:
        self._scope, self.turn, self._request = scope, turn, request
        self._earlier = [*_FAILED.get(scope, {}).get(request, ())]

    def note_failure(self) -> None:
        """Record that this turn has ended with an error, or was cut off."""
        _FAILED.setdefault(self._scope, {}).setdefault(self._request, []).append(self.turn)

    def check_key(self, part: str, action: Action, arguments: str = "") -> Invalid | None:
        """Note that a task or tool uses an effect key, or return an error. Any thread may ask.

        Args:
            arguments: a digest of the tool's arguments, if a call with other ones is another effect.
        """
        run, execution = self._scope.run, cast("Execution", self._scope.run.execution)
        if not action.name.startswith(run.name):  # With `once_per`, the key is the same in each turn.
            return None
        notes, call = run.replay.notes, action.label + arguments
        if first := next((each for each in self._earlier if notes.get(BEGUN, _used(each, part, call))), None):
            problem = (
                f"{part} has taken an effect_key in a failed turn with the same input, and would get another one now, "
                "so its effect could happen twice. Let the turn retry by itself, with attempts in model_calls or "
                "tool_calls, or give the effect a step with once_per"
            )
            refused = notes.get(BEGUN, refusal := digest_of(["refused rerun", first, part, call]))
            if refused is None or refused.value["retries"] == execution.retries:
                self._note(refusal, retries=execution.retries)
                return Invalid(f"{problem}. A retry of this run may repeat the effect", metadata={"loop": ""})
        self._note(_used(self.turn, part, call))
        return None

    def check_tool(self, tool: str, action: Action, arguments: str, reply: int) -> None:
        """Warn if a tool uses a key, and had done so with the same arguments for an earlier reply. Any thread may ask.

        A tool that catches its own error looks like one that has succeeded, so this can't wait for a failure.

        Args:
            reply: a number that grows from one reply of the model to the next.
        """
        run = self._scope.run
        if not action.name.startswith(run.name) or run.replay.keys.owner(action.name) != action.name:
            return
        first = run.replay.notes.get(BEGUN, key := digest_of(["keyed tool", self.turn, tool, action.label, arguments]))
        if first is None:
            self._note(key, reply=reply)
        elif first.value["reply"] < reply:
            run.warn(
                f"the model has called the tool {tool.removeprefix('tool/')!r} again with the same arguments, and each "
                "call has its own effect key. Check whether the effect was meant to happen twice. If the tool catches "
                "the error of its effect, let it raise that error instead, or give the effect a step with once_per",
                code=WarningCode.EFFECT_REPEATED,
            )

    def _note(self, key: str, **value: object) -> None:
        run, notes = self._scope.run, self._scope.run.replay.notes
        run.loop.call_soon_threadsafe(lambda: notes.get(BEGUN, key) or notes.add(BEGUN, key, value))


def _used(turn: str, part: str, call: str) -> str:
    return digest_of(["used key", turn, part, call])
