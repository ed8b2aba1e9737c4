"""Compare the tool calls of a task with those that its earlier attempts have begun."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Final, NamedTuple

from tallystick._model.digests import digest_of
from tallystick.errors import Invalid
from tallystick.integrations._loops.cut_calls import write_notes_soon
from tallystick.integrations._loops.moved_keys import began_with_own_key, first_key_note, refuse_once
from tallystick.integrations.langgraph.graph_parts import Part
from tallystick.runs.notes import BEGUN, NoteList
from tallystick.runs.retries.dropped_effects import NOTED_EFFECTS
from tallystick.runs.scope import Scope

_SHOWN_IDS: Final = 3


class _Begun(NamedTuple):
    """A tool call that has begun in a task. Past `NOTED_EFFECTS` calls, only the label is kept.

    Attributes:
        name, request: the name of its scope, from which its key follows, and the digest of its arguments.
        call_id: the model's id for it, unless another attempt could get a different one.
        starts: for a call inside a subgraph or `@task`, how many of those the task had started.
    """

    label: str
    name: str = ""
    request: str = ""
    call_id: str = ""
    starts: str = ""


def note_shared_ids(scope: Scope, ids: Iterable[str | None]) -> None:
    """Remember the ids that a model's reply has given to several tool calls, since they identify none of them."""
    for call_id, calls in Counter(ids).items():
        if call_id and calls > 1 and not is_shared_id(scope, call_id):
            scope.run.replay.notes.add(BEGUN, digest_of(["shared id", call_id]), {})
            write_notes_soon(scope)


def is_shared_id(scope: Scope, call_id: str) -> bool:
    """Return whether a reply in this run has given this id to several calls."""
    return scope.run.replay.notes.get(BEGUN, digest_of(["shared id", call_id])) is not None


def note_begun_tool(task: Part, call: Part, call_id: str) -> None:
    """Note a call for its task."""
    is_full = len(_begun(task)) >= NOTED_EFFECTS
    _notes(task).add(*(_Begun(call.label) if is_full else _Begun(call.label, call.scope.inside, call.request, call_id)))


def note_in_outer_tasks(around: Iterable[Part], label: str) -> None:
    """Note a tool call, or a task with an effect, for the tasks whose subgraph or `@task` it belongs to."""
    for outer in around:
        if outer.starts and len(_begun(outer)) < NOTED_EFFECTS:
            _notes(outer).add(*_Begun(label, starts=str(len(outer.starts))))


def begun_labels(task: Part) -> set[str]:
    """Return the labels of the tools, and of the inner tasks with effects, that any attempt at a task has begun."""
    return {each.label for each in _begun(task)}


def forget_begun_tools(task: Part) -> None:
    """Withdraw the notes of a task."""
    _notes(task).withdraw()


def check_own_key(task: Part, call: Part) -> Invalid | None:
    """Check a call that is about to take its key. Return the error for a strict run if the key may be the wrong one."""
    begun = [each for each in _begun(task) if each.label == call.label and each.name]
    if not first_key_note(call.scope, call.scope.inside):
        if not any(not each.call_id and _lacks_keyed_call(task, each) for each in begun):
            return None
        return refuse_once(
            call.scope,
            f"{task.label} runs again and calls {call.label} with other arguments than before, so that call has "
            "another effect_key and its effect may happen twice",
            "Compute the arguments in a step or in an earlier node. If you retry the run, it will use the new key",
        )
    if any(each.name == call.scope.inside and each.request != call.request for each in begun):
        warning = (
            f"{call.label} runs again with the same effect_key but other arguments, so its result may not describe "
            "the effect that has happened. Check that effect. If middleware changes the arguments, compute them in "
            "a step"
        )
        call.scope.run.loop.call_soon_threadsafe(call.scope.run.replay.notes.warn, warning)
    return None


def warn_of_dropped_tools(task: Part) -> None:
    """Give the run a warning for each tool with a call that this finished attempt hasn't made."""
    dropped = [each for each in _begun(task) if _is_dropped(task, each)]
    for label in dict.fromkeys(each.label for each in dropped):
        ids = [*dict.fromkeys(repr(each.call_id) for each in dropped if each.label == label and each.call_id)]
        more = f" and {len(ids) - _SHOWN_IDS} more" if len(ids) > _SHOWN_IDS else ""
        which = f" (call {', '.join(ids[:_SHOWN_IDS])}{more})" if ids else ""
        task.scope.run.replay.notes.warn(
            f"{task.label} had begun {label}{which}, but has now finished without that call, so the model may get a "
            "refusal although the call may have taken effect. Check its effect. If middleware or a condition decides "
            "about the call, compute what it depends on in a step"
        )


def _is_dropped(task: Part, begun: _Begun) -> bool:
    if begun.starts:
        return len(task.starts) < int(begun.starts)
    if (ids := task.tool_calls.get(begun.label)) is None:
        return True
    # Without an id, a call with other arguments may stand for this one, unless this one has taken its key.
    return begun.call_id not in ids if begun.call_id else _lacks_keyed_call(task, begun)


def _lacks_keyed_call(task: Part, begun: _Begun) -> bool:
    return began_with_own_key(task.scope, begun.name) and digest_of(begun.name) not in task.scope.asked


def _begun(task: Part) -> list[_Begun]:
    return [_Begun(*each) for each in _notes(task).values()]


def _notes(task: Part) -> NoteList:
    return NoteList(task.scope.run.replay.notes, ["begun tools", task.task])
