"""LangGraph knows the subgraphs and `@task` calls of a task only by their order. This notices if that has changed."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from tallystick._model.digests import digest_of
from tallystick._warnings import WarningCode
from tallystick.errors import Invalid
from tallystick.integrations._adapter.moved_keys import refuse_until_retry
from tallystick.integrations.langgraph.adapter.parts import Part
from tallystick.integrations.langgraph.adapter.shape import SEND_AGAIN
from tallystick.integrations.langgraph.effects.inputs import content_digest
from tallystick.runs.notes import BEGUN
from tallystick.runs.refusals import refusal
from tallystick.runs.run import Run
from tallystick.runs.scope import Scope


class _Start(NamedTuple):
    """A digest of what has started at one place in a series, such as the second subgraph of a task."""

    series: str
    place: str
    digest: str


@dataclass
class _Series:
    at: dict[str, str] = field(default_factory=dict)
    digests: set[str] = field(default_factory=set)
    displaced: set[str] = field(default_factory=set)


class StartOrder:
    """The starts that a run has noted, for one invocation of a graph.

    Args:
        on_loop: calls a function on the run's event loop, since any thread may start a subgraph.
    """

    def __init__(self, run: Run, on_loop: Callable[[Callable[[], object]], None]) -> None:
        self._run, self._on_loop = run, on_loop
        self._series: defaultdict[str, _Series] = defaultdict(_Series)
        self._arguments: dict[str, list[_Start]] = {}
        """By the `ns` of a task, the arguments of its `@task` calls."""
        self._inputs: dict[str, str] = {}
        """By its `ns`, a digest of the input of each subgraph."""
        self._key_users: dict[tuple[Part, str, str], str] = {}
        """By a task, an input and a label, the `ns` of the last subgraph in which such a part has used a key."""
        self._attempts: dict[tuple[str, str], tuple[Scope, set[str]]] = {}
        """By a caller's name and a label, its first attempt in which such parts have used keys, and their names."""
        for note in run.replay.notes.of_kind(BEGUN):
            for each in note.value.get("starts", ()):
                self._learn(_Start(*each))

    def check_subgraph(self, task: Part, ns: str, given: object, *, is_continued: bool) -> None:
        """Refuse to continue a subgraph with the input of another.

        Args:
            is_continued: it has a checkpoint, so a new reply of the task's model must not change its input.
        """
        self._check(task, start := _Start(digest_of(["subgraph", task.ns]), ns, content_digest(given)))
        self._inputs[ns] = start.digest
        if is_continued and self._has_changed(start) and task.has_reply():
            task.refusal = Invalid(
                f"{task.label} has called its model again and gives a subgraph another input than before, but would "
                "get the result for the earlier one. Call that subgraph in a later node or in after_model middleware, "
                f"and {SEND_AGAIN}"
            )
            raise task.refusal
        self._note(start)

    def check_same_input(self, task: Part, ns: str) -> None:
        """Refuse a subgraph whose input has changed, once the checks with more precise messages have passed."""
        self._check_unchanged(task, _Start(digest_of(["subgraph", task.ns]), ns, self._inputs[ns]))

    def check_key(self, part: Part, effect: str, tasks: list[Part]) -> Invalid | None:
        """Return an error if a part gets another effect key because one of the tasks around it was started again."""
        task, *callers = tasks
        label, is_repeated = f"{part.label} {effect}", False
        for each in tasks[:-1]:  # LangGraph has retried the caller.
            first, names = self._attempts.setdefault((each.outer.inside, label), (each.outer, set()))
            if first is each.outer:
                names.add(part.scope.inside)
            is_repeated |= part.scope.inside not in names
        if callers and not task.is_function:  # The caller invokes a failed subgraph again.
            ns = task.graph_ns
            earlier = self._key_users.get(user := (callers[0], self._inputs.get(ns, ""), label), ns)
            is_repeated |= earlier != ns and earlier in callers[0].failed_subgraphs
            if not is_repeated:
                self._key_users[user] = ns
        if not is_repeated:
            return None
        problem = f"a retry has started the subgraph or @task around {part.label} again, so it gets another effect key"
        return refuse_until_retry(
            part.scope, problem, "Leave retries to run_graph, which continues where the error was"
        )

    def check_arguments(self, task: Part, given: object) -> None:
        """Refuse to give a call of a `@task` the result of another."""
        calls = self._arguments.setdefault(task.ns, [])
        calls.append(_Start(digest_of(["arguments", task.ns]), str(len(calls)), content_digest(given)))
        self._check(task, calls[-1])
        self._check_unchanged(task, calls[-1])

    def check_function(self, task: Part, label: str, number: int) -> bool:
        """Check the name of a `@task` that really starts. At another place, it would be repeated with a new key.

        Returns:
            Whether this has added a note, which must be stored before the `@task` can have an effect.
        """
        if arguments := self._arguments.get(task.ns, [])[number : number + 1]:
            other = arguments[0]
        else:
            other = _Start(digest_of([label, task.ns]), str(number), "")
            if self._series[other.series].at.keys() - {other.place}:
                task.refusal = Invalid(
                    f"{task.label} calls {label} more than once. In a graph with a cache, run_graph can't see "
                    "whether a replay swaps those results. Make that function a step, or give each call a Send"
                )
        start = _Start(digest_of(["function", task.ns]), str(number), digest_of([label, other.digest]))
        self._check(task, start)
        self._check_unchanged(task, start)
        return self._note(start, other)

    def check_result(self, function: Part, result: object) -> None:
        """Note the result of a `@task`, since LangGraph lets the caller act on it before it has stored it."""
        notes, key, digest = self._run.replay.notes, digest_of(["returned", function.task]), content_digest(result)
        if (note := notes.get(BEGUN, key)) is None:
            self._on_loop(lambda: notes.add(BEGUN, key, {"digest": digest}))
        elif note.seq and note.value["digest"] != digest:
            self._run.warn(
                f"{function.label} has run again because its result wasn't stored, and now has another one. If its "
                "caller had already acted on the first result, check that effect. A step's result is stored at once",
                code=WarningCode.EFFECT_REPEATED,
            )

    def _check(self, task: Part, start: _Start) -> None:
        if self._has_moved(start):
            task.refusal = Invalid(
                f"{task.label} starts its subgraphs or @task calls in another order than before, so LangGraph would "
                "swap their results. If a deploy has changed that order, undo it and retry the run. Otherwise, give "
                "each a Send, or use steps"
            )
        if task.refusal:
            raise task.refusal

    def _check_unchanged(self, task: Part, start: _Start) -> None:
        if self._has_changed(start):
            problem = f"{task.label} gives a subgraph or @task another input than before, but may get the old result"
            if error := refuse_until_retry(task.scope, problem, "Compute that input in a step or in an earlier node"):
                task.refusal = error
                raise refusal(task.scope, error)

    def _has_changed(self, start: _Start) -> bool:
        """Return whether something else has started at this place before."""
        return self._series[start.series].at.get(start.place, start.digest) != start.digest

    def _has_moved(self, start: _Start) -> bool:
        """Take the next start, and return whether it had another place before."""
        series = self._series[start.series]
        if self._has_changed(start):
            series.displaced.add(series.at[start.place])
            return start.digest in series.digests
        return start.digest in series.displaced and start.place not in series.at

    def _note(self, *starts: _Start) -> bool:
        """Keep those starts that are the first at their places, and return whether there were any."""
        new = [each for each in starts if each.place not in self._series[each.series].at]
        for each in new:
            self._learn(each)
        if rows := [list(each) for each in new]:
            self._on_loop(lambda: self._run.replay.notes.add(BEGUN, digest_of(repr(rows)), {"starts": rows}))
        return bool(rows)

    def _learn(self, start: _Start) -> None:
        series = self._series[start.series]
        series.at[start.place] = start.digest
        series.digests.add(start.digest)
