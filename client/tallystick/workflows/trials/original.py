"""Finds the original's call that equals one of a trial, and decides which calls a trial may really make."""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from typing import Final, cast

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON, encode
from tallystick.errors import Invalid
from tallystick.runs.call import Call
from tallystick.runs.call_identity.identity import (
    ASK,
    IN_LOOP,
    RECEIVE,
    STEP_LABELS,
    call_digest,
    name_again,
    stored_label,
)
from tallystick.runs.call_identity.origin import Origin, arguments_in
from tallystick.runs.hosted_tools import acts_at_provider
from tallystick.runs.races.first import FIRST
from tallystick.runs.step_function import StepCall, StepFunction
from tallystick.workflows.trials.case import Case, Record

NODE: Final = "node/"
"""Begins the label of a graph's node, which is a call only in a trial."""

_ON_COPY: Final = frozenset(
    [
        *(f"agent.{each}" for each in ("read", "append", "append_many", "checkpoint", "record", "save", "update")),
        *("tool.save", FIRST, f"{FIRST}.winner"),
    ]
)


@dataclass(frozen=True, slots=True)
class Plan:
    """What a trial does differently from its original.

    Attributes:
        live: the names of what it may really call.
        asks_models: it may ask every model too.
        at: the index of the first call that it doesn't simply take from the original.
        correction: has the result for that call, or is empty.
    """

    live: Collection[str] = ()
    asks_models: bool = False
    at: int = 0
    correction: Sequence[JSON] = ()
    _known: set[str] = field(default_factory=set, init=False)

    def lists(self, label: str) -> bool:
        """Return whether `live` has a label. A person may leave out the file of a function, and `tool/`."""
        found = [each for each in (label, label.removeprefix("tool/"), label.rpartition(".")[2]) if each in self.live]
        self._known.update(found)
        return bool(found)

    def problem_with(self, names: Iterable[object]) -> str:
        """Say which name matches no step and nothing that the trials have met, or return an empty text."""
        for label in STEP_LABELS.copy():
            self.lists(label)
        unknown = next((each for each in names if isinstance(each, str) and each not in self._known), None)
        return "" if unknown is None else f"{unknown!r} is listed as live, but no step or call has that name"

    def allows(self, call: Call) -> bool:
        """Return whether a call runs code or asks a model in this trial."""
        if (step := step_of(call)) is None:
            return False
        if is_model(call):
            return not has_hosted_tools(step) and (self.asks_models or self.lists(call.label))
        if is_of_adapter(call) and not step.step.is_tool:  # A tool must not run without its validator.
            return bool(step.step.in_trial.tool) and self.lists(f"tool/{step.step.in_trial.tool}")
        return self.lists(call.label)


def listed(live: object) -> list[object]:
    """Return the items of `live`, which may be a single one."""
    return [live] if isinstance(live, str) or not isinstance(live, Iterable) else list(live)


def live_names(live: Iterable[object]) -> list[str]:
    """Return the names for the steps, tools, frameworks' agents and names that a person has listed."""
    names: list[str] = []
    for each in listed(live):
        step, name = getattr(each, "_step", None), getattr(each, "name", None)
        if isinstance(each, str):
            names.append(each)
        elif isinstance(step, StepFunction):  # It may be a tool too.
            names += [step.label, f"tool/{getattr(each, '__name__', '')}"]
        elif isinstance(handoff := getattr(each, "tool_name", None), str):
            names.append(f"tool/{handoff}")
        elif isinstance(name, str):
            names.append(f"model/{name}" if hasattr(each, "model") else f"tool/{name}")
        elif callable(each) and hasattr(each, "__name__"):
            names.append(f"tool/{each.__name__}")
        else:
            text = f"live takes steps, tools, named agents and names, not {type(each).__name__}"
            raise Invalid(text, metadata={"field": "live"})
    return names


def step_of(call: Call) -> StepCall | None:
    return call.step or call.once_step


def is_of_adapter(call: Call) -> bool:
    return call.step is not None and call.step.step.identified_by == IN_LOOP


def is_model(call: Call) -> bool:
    step = step_of(call)
    return step is not None and (step.step.asks_model or (is_of_adapter(call) and call.label.startswith("model/")))


def has_hosted_tools(call: StepCall) -> bool:
    """Return whether a request lets the provider run tools. A `model_call` shows them only in its arguments."""
    if not call.step.asks_model:
        return call.step.in_trial.has_hosted_tools
    given = call.request()
    return acts_at_provider({"tools": given.get("tools"), "mcp_servers": given.get("mcp_servers")}, *given.values())


def stays_inside(call: Call) -> bool:
    """Return whether a call is the library's own, and touches nothing but the trial's copies and its output."""
    if call.step and is_of_adapter(call):
        is_mark = call.label.startswith("agent/") and call.label.endswith("/end")
        return call.step.step.only_asks or is_mark or call.label.startswith(("withdraw/", "output/"))
    return step_of(call) is None and call.once_per is None and call.label in _ON_COPY


def arguments_of(call: Call) -> JSON:
    """Return what a call was given, for people."""
    if (step := step_of(call)) is None:
        return cast("list[JSON]", call.subject)[0] if call.label == ASK else call.subject
    if is_of_adapter(call):
        return cast("JSON", step.step.in_trial.arguments)
    return step.step.as_json(step.arguments, None)


class Original:
    """The calls of the original. Each stands for one call of the trial, so a second payment is a new call."""

    def __init__(self, case: Case, plan: Plan) -> None:
        records = list(case.calls)
        self._records, self._plan = records, plan
        self._places = {each.id: index for index, each in enumerate(records)}
        self._origins = {each.id: Origin.of(each.origin) for each in records}
        self._happened = {each.id: each for each in case.earlier}
        self._left: defaultdict[str, dict[str, Record]] = defaultdict(dict)
        self._scopes: defaultdict[str, set[str]] = defaultdict(set)
        self._inner: defaultdict[str, list[Record]] = defaultdict(list)
        self._last: dict[str, Record] = {}
        self._digests: dict[str, str] = {}
        self._reached: dict[str, int] = {}
        """By their digests and labels, the places of the last model calls that the trial has made unchanged."""
        for each in records:
            plan.lists(each.name)
            digest = self._digests.setdefault(each.id, each.digest)
            if digest and "#" not in each.id and name_again(each.id) in self._places:  # A retry has replaced it.
                self._digests[name_again(each.id)] = digest
                continue
            label = _label(each)
            self._left[label][each.id] = each
            self._scopes[label] |= {each.parent, f"{each.parent.rpartition(':')[0]}:1"}  # See `Scope.identity`.
            self._inner[each.parent].append(each)
        self._around_chosen = {each.id for each in around(records, plan.at)}

    def take(self, call: Call) -> Record | None:
        """Return the first equal call that the trial hasn't had yet."""
        label = stored_label(call.label) if call.once_per is None else call.name
        if call.name in self._happened:
            return self._happened[call.name]
        left = self._left[label]
        digests = {call.digest, *(_digest_in(call, each) for each in self._scopes[label])}
        equal = (each for each in left.values() if self._is_equal(call, each, digests))
        found = self._reply_for(call, label, list(equal)) if is_model(call) else next(equal, None)
        if found:
            self._last[label] = left.pop(found.id)
        # A framework lists its tools before each request, and the trial may make more requests than the original.
        is_listing = (
            is_of_adapter(call) and label.startswith("agent/") and label.endswith(("get_tools", "instructions"))
        )
        return found or (self._last.get(label) if is_listing else None)

    def _reply_for(self, call: Call, label: str, equal: Sequence[Record]) -> Record | None:
        """Prefer a model call with the same request. A changed one never gets a reply that the code has passed over."""
        left, places = self._left[label].values(), self._places
        others = left if is_of_adapter(call) else ()  # An agent's turn has another count if an earlier one is gone.
        if same := next((each for each in (*equal, *others) if self._has_same_request(call, each)), None):
            self._reached[call.digest] = self._reached[label] = places[same.id]
            return same
        found = (each for each in equal if places[each.id] >= self._reached.get(call.digest, 0))
        # A new prompt changes the calls before the chosen one too, which keep their replies all the same.
        end = self._plan.at + bool(self._plan.correction) if self._plan.asks_models else 0
        before = (each for each in left if self._reached.get(label, 0) <= places[each.id] < end)
        return next(itertools.chain(found, before), None)

    def _has_same_request(self, call: Call, record: Record) -> bool:
        origin = self._origins[record.id]
        if not is_of_adapter(call):
            return origin.given == call.given
        is_same_input = origin.identity.partition("/")[2] == call.identity.partition("/")[2] != ""
        return is_same_input and arguments_in(origin.arguments).get("place") == call.arguments.get("place")

    def put_back(self, record: Record) -> None:
        """Keep an outcome for a later call, since the one that took it was cancelled first, as in a race."""
        if record.id in self._places:
            left = [*self._left[_label(record)].values(), record]
            self._left[_label(record)] = {
                each.id: each for each in sorted(left, key=lambda each: self._places[each.id])
            }

    def _is_equal(self, call: Call, record: Record, digests: Collection[str]) -> bool:
        origin = self._origins[record.id]
        if call.once_per is not None:
            return call.once_step is None or origin.given == call.once_step.free_digest
        if call.step and call.step.step.is_tool:
            return call.tool_input == origin.tool_input != ""
        if is_model(call) or (is_of_adapter(call) and call.label != "graph.begin"):
            return self._digests[record.id] in digests
        # `identified_by` lets a replay pass other arguments, but a trial has to show them.
        if call.step and origin.arguments:
            return arguments_in(origin.arguments) == call.arguments
        return self._digests[record.id] in digests and origin.given in ("", call.given)

    def is_before(self, record: Record) -> bool:
        """Return whether a call has ended before the place from which the trial goes its own way."""
        return (
            self._places.get(record.id, -1) < self._plan.at
            and record.has_outcome
            and record.id not in self._around_chosen
        )

    def is_corrected(self, record: Record) -> bool:
        return bool(self._plan.correction) and self._places.get(record.id) == self._plan.at

    def skip(self, record: Record) -> list[Record]:
        """Return a call with all that it has made, which the trial skips with it."""
        found = [record]
        for each in found:
            self._left[_label(each)].pop(each.id, None)
            found += self._inner[each.id]
        return found

    # The turns of graphs, whose nodes and tools the original has not stored as calls

    def numbered(self, name_of: Callable[[int], str]) -> list[Record]:
        """Return the calls that have the names for 0, 1 and so on."""
        names = itertools.takewhile(self._places.__contains__, map(name_of, itertools.count()))
        return [self._records[self._places[each]] for each in names]

    def are_before(self, records: Sequence[Record]) -> bool:
        return bool(records) and all(map(self.is_before, records))

    def is_chosen_in(self, scopes: AbstractSet[str]) -> bool:
        """Return whether the chosen call is inside one of the scopes with these ids."""
        return any(self._is_in(each, scopes) for each in self._records[self._plan.at : self._plan.at + 1])

    def _is_in(self, record: Record, scopes: AbstractSet[str]) -> bool:
        return not scopes.isdisjoint(self._origins[record.id].outer_ids)

    def open(self, runs: Sequence[Record], earlier_tasks: AbstractSet[str]) -> list[Record]:
        """Skip the steps of a turn, but for the calls that its later tasks have made. Return what is skipped."""
        first, last = (self._places[runs[0].id], self._places[runs[-1].id]) if runs else (0, 0)
        skipped = [each for each in self._records[first:last] if each.name == "graph.interrupt"]
        for run in runs:
            self._left[run.name].pop(run.id, None)
            skipped += [each for each in self._inner[run.id] if "#" in each.id or self._is_in(each, earlier_tasks)]
        return [inner for each in skipped for inner in self.skip(each)]

    def add_tool(self, label: str, tool_input: str, result: JSON) -> None:
        """Take the outcome of a tool that an adapter has found in the original's conversation."""
        record = Record(f"run::tool:{len(self._records)}:1", stored_label(label), "tool", "done")
        record.set_result(encode(result))
        self._places[record.id], self._origins[record.id] = len(self._records), Origin(tool_input=tool_input)
        self._left[record.name][record.id] = record
        self._records.append(record)

    def left_out(self) -> list[Record]:
        """Return the calls that the trial hasn't made."""
        left = {name for records in self._left.values() for name in records}
        return [each for each in self._records if each.id in left]


def around(records: Sequence[Record], index: int) -> list[Record]:
    """Return the steps around a call, the innermost first."""
    found = list(records[index : index + 1])
    for each in reversed(records[:index]):
        if found and each.id == found[-1].parent:
            found.append(each)
    return found[1:]


def _label(record: Record) -> str:
    return record.name if record.digest else record.id


def _digest_in(call: Call, scope: str) -> str:
    """Return the digest that a call would have in another step. A live tool may have another place than before."""
    if call.step:
        return call_digest(call.label, scope, call.step.identity)
    if call.label == ASK:
        return digest_of([scope, *cast("list[JSON]", call.subject)])
    return digest_of([RECEIVE, scope]) if call.label == RECEIVE else call_digest(call.label, scope, call.subject)
