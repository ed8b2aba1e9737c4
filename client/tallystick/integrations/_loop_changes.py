"""Keep changed code from rewriting what a loop has already done."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable
from dataclasses import replace
from functools import cached_property, partial

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick.errors import Invalid
from tallystick.integrations._missed_answers import MissedAnswers
from tallystick.integrations._moved_keys import check_first_key
from tallystick.runs.identity import APPROVAL, ASK, NOTE, STEP, STEP_LABELS, call_digest, call_name
from tallystick.runs.notes import BEGUN, KEPT
from tallystick.runs.scope import Scope, outside_runs
from tallystick.runs.stored_calls import StoredCall


class ToolCalls:
    """The tool calls of a loop's last reply.

    A framework checks each call against the present tools before the adapter gets it. So a replay could refuse a call
    that was made, or make one that was refused.
    """

    def __init__(self, scope: Scope, name: str, loop_id: JSON) -> None:
        self._scope, self._name, self._id = scope, name, loop_id
        self._number = 0
        self._unreached: list[JSON] = []

    def expect(self, number: int, positions: Iterable[int]) -> None:
        """Take the number of a reply, and the positions of its tool calls."""
        self._number, self._unreached = number, [[number, each] for each in positions]

    def reach(self, place: JSON) -> None:
        """Record that the framework has handed over a call or its approval."""
        if place in self._unreached:
            self._unreached.remove(place)

    def was_refused(self, label: str, place: JSON) -> bool:
        """Return whether an earlier execution began the next model call without this call."""
        is_of_reply = isinstance(place, list) and place[0] == self._number and isinstance(place[1], int)
        return is_of_reply and self._has(f"model/{self._name}", self._number + 1) and not self._has(label, place)

    def check_reached(self, besides: Collection[JSON] = ()) -> None:
        """Raise `Invalid` if the framework has refused a stored call, since the model would then make it again."""
        for place in self._unreached:
            if place not in besides and (label := next((each for each in self._labels if self._has(each, place)), "")):
                raise Invalid(
                    f"agent {self._name!r} has begun a call of the tool {label.partition('/')[2]!r} in this run, but "
                    "now lacks that tool or refuses the call. Bring back the tool and its parameters, and retry the "
                    "run. If a function enables the tool, compute what it depends on in a step",
                    metadata={"loop": self._name},
                )

    @cached_property
    def _labels(self) -> list[str]:
        labels = {each.label for each in self._scope.run.replay.stored.by_name.values()}
        return sorted(each for each in labels if each.startswith(("tool/", APPROVAL)))

    def _has(self, label: str, place: JSON) -> bool:
        run, digest = self._scope.run, call_digest(label, self._scope.inside, {"loop": self._id, "place": place})
        name = call_name(run.name, label, digest, 1)
        return name in run.replay.stored.by_name or run.replay.notes.get(KEPT, digest_of(name)) is not None


async def call_checked(scope: Scope, tool: str, body: Callable[[], Awaitable[object]]) -> object:
    """Make one attempt at a tool. Stop it before it acts without an answer, or repeats an effect with another key."""
    answers, has_used_key = MissedAnswers(scope), False
    refusal: Invalid | None = None

    def check(label: str, name: str, uses_key: bool) -> None:
        nonlocal refusal, has_used_key
        refusal = refusal or answers.check_call(scope, tool, label, name, uses_key=uses_key)
        if uses_key and not (has_used_key or refusal):
            has_used_key, refusal = True, check_first_key(scope, tool, is_own=name == scope.inside)
        if refusal:
            raise refusal

    await answers.load()
    scope.on_call, scope.on_key_read = check, partial(check, "effect_key", scope.inside, uses_key=True)
    result = await body()
    if refusal:  # The tool or its framework has caught it.
        raise refusal
    answers.check_end(scope, tool)
    return result


async def check_replaces_no_step(scope: Scope, name: str) -> None:
    """Refuse a new loop at the place of a step that the code no longer has. That step may have run the same turn."""
    replay = scope.run.replay
    if _is_of_program(scope, replay.divergence.first_new):  # Another step has taken that place.
        return
    if step := await _next_step(scope, replay.stored.undefined_labels()):
        raise Invalid(
            f"agent {name!r} is run where this run has stored the step {step.label}, which the code no longer has. If "
            "that step ran the agent, its tools would be repeated. Retry the run with the earlier code, and give "
            "the new workflow another name",
            metadata={"loop": name},
        )


async def watch_passed_step(scope: Scope, loop_id: JSON, *, is_new: bool) -> None:
    """Count the stored step at whose place a loop began as an effect, so that the run warns if it ends without it."""
    replay, stored, key = scope.run.replay, scope.run.replay.stored, digest_of(["passed", loop_id])
    if is_new and not (replay.divergence.first_new or replay.notes.get(BEGUN, key)):
        step = await _next_step(scope, [*stored.undefined_labels(), *filter(stored.has_label, [*STEP_LABELS])])
        # Before a retry, a completed step may only have reported the failure.
        if step and step.step and not (replay.divergence.was_retried and step.step.is_completed):
            replay.notes.add(BEGUN, key, {"step": step.name})
    if (note := replay.notes.get(BEGUN, key)) and (step := stored.get(note.value["step"])):
        await _next_step(scope, [step.label])  # This reads its origin.
        step.origin = replace(step.origin, effect=step.origin.effect or STEP)


async def _next_step(scope: Scope, labels: list[str]) -> StoredCall | None:
    """Return the first stored step with one of these labels that the replay has yet to reach."""
    stored, labels = scope.run.replay.stored, [each for each in labels if _is_of_program(scope, each)]
    with outside_runs(), scope.order.looking():
        ahead = {each for label in labels for each in await stored.unasked(scope, label) if each.seq > stored.asked_seq}
        ahead -= await stored.inside_asked_steps(ahead, scope)
    return min((each for each in ahead if not each.origin.in_handler), key=lambda each: each.seq, default=None)


def _is_of_program(scope: Scope, label: str) -> bool:
    is_of_agent = label.startswith("agent.") and hasattr(scope.run.given_agent, label.removeprefix("agent."))
    is_of_adapter = "/" in label or label in ("graph.begin", "graph.run", "graph.interrupt")
    return not (is_of_agent or is_of_adapter or label in ("", ASK) or label.startswith(("run.", NOTE)))
