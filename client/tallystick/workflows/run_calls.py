"""The calls of a run as people read them: in order, with their outcomes and with the requests to models."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import suppress
from copy import replace
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Literal, cast

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON, decode, to_time
from tallystick._model.log import Consistency
from tallystick.errors import Corrupt, Invalid, NotFound, Reason
from tallystick.runs.call_identity.identity import ASK, NOTE, ONCE, WAITS, call_parts, name_again
from tallystick.runs.call_identity.labels import APPROVAL, OF_ADAPTERS, is_of_client
from tallystick.runs.call_identity.origin import Origin
from tallystick.runs.details import Delta, Details, GraphCall, details_in, unpack
from tallystick.runs.errors.stored_errors import stored_error_text
from tallystick.runs.history import RunHistory, StoredCall
from tallystick.runs.log import AgentLog
from tallystick.runs.notes import FAILURE, VERSION, Note
from tallystick.runs.outliving_steps import lasting_calls
from tallystick.runs.steps import PAGE, name_before
from tallystick.v1 import step_pb2
from tallystick.workflows.values import steps_name

if TYPE_CHECKING:
    from tallystick.v1 import workflow_pb2
    from tallystick.workflows.store import WorkflowStore

_OF_GRAPHS: Final = ("tool/", "task/")
"""A note says that a graph has begun such a call, but not how that has ended."""
_REMOVED: Final = "it was stored as an addition to an earlier request, which retention has removed"


@dataclass(frozen=True, slots=True)
class RunCall:
    """One call of a run, as `RunHandle.calls` returns it.

    Attributes:
        index: its place in that list, from 0. It can change while the run is open.
        id: the name under which it is stored, which never changes.
        name: that of its function or step, such as "shop.pay" or "tool/refund", or of a method, as in "agent.sleep".
        kind: "model" for a call of a model, "tool", "step", "question", "wait", or "store" for a read, a write, a child
            or a framework's bookkeeping. A `model_call` without a recorded request counts as a step.
        status: "open" if it has no outcome, since it is in progress or was cut off.
        depth, parent: the number of steps around it, and the id of the innermost one or "".
        attempts: how often it was begun.
        begun, ended: the times of its last attempt. A wait is stored when it ends, so both may be that time.
        begun_seq, ended_seq: the same as places in the agent's log; 0 if it has none.
        error: the class and the message of the error with which it has failed.
        usage: what its last attempt has passed to `tallystick.usage`, without the figures of the calls in it.
        version: the label of the worker that has made it, or "".
        request_problem: why its request is missing or has texts that were cut; otherwise "".
        is_step: False for a call that has no stored step, such as an open wait or a graph's call of a model or tool.
    """

    index: int
    id: str
    name: str
    kind: Literal["model", "tool", "step", "question", "wait", "store"]
    status: Literal["done", "failed", "open"]
    begun: datetime
    ended: datetime | None = None
    depth: int = 0
    parent: str = ""
    attempts: int = 1
    begun_seq: int = 0
    ended_seq: int = 0
    result: JSON = None
    error: str = ""
    usage: dict[str, float] = field(default_factory=dict)
    version: str = ""
    request_problem: str = ""
    is_step: bool = True
    _request: Callable[[], JSON] | None = field(default=None, repr=False, compare=False)

    @property
    def request(self) -> JSON:
        """What a model was given, with references in place of secrets; None if that isn't recorded.

        For a `model_call`, it has the arguments by name. For a framework, it has `model`, `messages`, `tools` and
        `settings`, in that framework's form. It is unpacked each time that you read it, without a call to the store.
        """
        return self._request() if self._request else None


def chosen_call(calls: Sequence[RunCall], choice: RunCall | int | str) -> RunCall:
    """Return the call that a person has given as itself, by its index or by its id."""
    wanted = choice.id if isinstance(choice, RunCall) else choice
    for each in calls:
        if wanted == each.id or (type(wanted) is int and wanted in (each.index, each.index - len(calls))):
            return each
    raise Invalid(
        f"the run has {len(calls)} calls, and {wanted!r:.250} is none of them",
        metadata={"field": "call"},
        advice="Choose one from `run.calls()` or `tallystick run calls`.",
    )


async def read_calls(store: WorkflowStore, run: workflow_pb2.RunInfo) -> list[RunCall]:
    """Return the calls of a run. See `RunHandle.calls`."""
    return await CallReader(store, run).calls()


async def call_to_repeat(store: WorkflowStore, run: workflow_pb2.RunInfo, choice: RunCall | int | str) -> str:
    """Return the name of the step that a retry is to make again.

    Raises:
        Invalid: the run has no such call, or making it again could repeat an effect.
    """
    reader = CallReader(store, run)
    calls = await reader.calls()
    chosen, by_id = chosen_call(calls, choice), {each.id: each for each in calls}
    call: RunCall | None = chosen
    while call is not None:
        stored = reader.history.find(call.id)
        if problem := _why_not_again(call, stored, reader.replaced):
            what = call.name if call is chosen else f"{chosen.name} is inside {call.name}, which"
            raise Invalid(f"{what} can't be made again, since {problem}", metadata={"field": "from_call"})
        call = by_id.get(call.parent)
    return chosen.id


def _why_not_again(call: RunCall, stored: StoredCall | None, replaced: Container[str]) -> str:
    if call.name.startswith("graph.") or stored is None:
        return "a graph continues from its checkpoint. Start a new run"
    if stored.is_lasting or (stored.origin.effect and call.kind != "tool"):
        return "it has an effect key, happens only once, or writes. Choose a call before it"
    if call.id in replaced:
        return "an earlier retry has already replaced it. Choose the call that has taken its place"
    if call.kind in ("wait", "store") or not call.is_step:
        return "it is neither a step nor an answered question. Choose one of those"
    return ""


class _Requests:
    """The recorded requests of a run, with their bases. Reading them in order unpacks each only once."""

    def __init__(self) -> None:
        self.by_id: Final[dict[str, Delta]] = {}
        self._last = "", b""
        self._is_whole = {"": True}

    def add(self, details: Details) -> list[Delta]:
        deltas = [each for each in (details.request, *(call.request for call in details.graph_calls)) if each]
        self.by_id.update({each.id: each for each in deltas if each.id})
        return deltas

    def fields(self, delta: Delta | None) -> dict[str, Any]:
        """Return the fields of `RunCall` for a request."""
        if delta is None or not delta.id:
            return {"request_problem": delta.problem if delta else ""}
        chain, at = list[str](), delta.id
        while at not in self._is_whole and at in self.by_id:
            self._is_whole[at] = False  # This also ends a circle.
            chain.append(at)
            at = self.by_id[at].base
        self._is_whole |= dict.fromkeys(chain, self._is_whole.get(at, False))
        if not self._is_whole[delta.id]:
            return {"request_problem": _REMOVED}
        return {"request_problem": delta.problem, "_request": partial(self._read, delta.id)}

    def _read(self, wanted: str) -> JSON:
        (known, text), chain, at = self._last, list[Delta](), wanted
        while at not in ("", known):
            chain.append(self.by_id[at])
            at = chain[-1].base
        try:
            for each in reversed(chain):
                text = unpack(each.packed, text if each.base else b"", each.kept_bytes)
        except ValueError:
            raise Corrupt("a recorded request is damaged") from None
        self._last = wanted, text
        return decode(text)


class CallReader:
    """Reads the calls of one run. Afterwards its attributes have what is stored about them, by their ids."""

    history: RunHistory

    def __init__(self, store: WorkflowStore, run: workflow_pb2.RunInfo) -> None:
        self._store, self._run, self._name = store, run, steps_name(run.token)
        self.steps: dict[str, step_pb2.StepInfo] = {}
        self.notes: list[Note] = []
        self.origins: dict[str, Origin] = {}
        self.failures: dict[str, Note] = {}
        self._requests = _Requests()

    async def calls(self) -> list[RunCall]:
        if not self._run.started_unix_ms:
            return []
        self.history = history = await self._history()
        details = {name: details_in(step.details) for name, step in self.steps.items()}
        await self._read_bases([delta for each in details.values() for delta in self._requests.add(each)])
        withdrawn = {name for note in self.notes for name in note.value.get("names", ())}
        failures = {each.value.get("call", ""): each for each in self.notes if each.kind == FAILURE}
        self.failures = failures = {name: note for name, note in failures.items() if note.name not in withdrawn}
        times = {step.ended_seq: step.ended_unix_ms for step in self.steps.values()}
        found = [
            (await self._call(each, details.get(each.name, Details()), failures.get(each.name), times), each.origin)
            for each in sorted(history.all, key=lambda each: each.seq)
            if each.step or not each.label.startswith(_OF_GRAPHS)
        ]
        for name, each in details.items():
            found += [(self._graph_call(call, self.steps[name]), Origin(outer=call.outer)) for call in each.graph_calls]
        self.origins = {call.id: origin for call, origin in found}
        return [replace(each, index=index) for index, each in enumerate(_nested(found))]

    @property
    def replaced(self) -> Container[str]:
        """The names of the calls that earlier retries have made again."""
        return {name for name in self.steps if name.startswith(self._name) and name_again(name) in self.steps}

    async def _history(self) -> RunHistory:
        agent, run = self._store.calls.client.agent(self._run.agent), self._run
        log = AgentLog(agent, agent._step_requests)  # noqa: SLF001 - programs must not see it as an attribute
        history, earlier = RunHistory(self._name, log), await log.earlier(self._name)
        await self._read_steps()
        lasting = await lasting_calls(log, self._name, since_unix_ms=run.started_unix_ms)
        history.load_lasting(each for each in lasting if not each.may_be_foreign)
        for name in history.lasting:
            await self._read_step(name)
        for step in earlier:
            label, key, _ = call_parts(step.name)
            if (
                label.startswith(NOTE)
                and step.is_completed
                and isinstance(value := await self._result(step.name), dict)
            ):
                self.notes.append(Note(step.name, label.removeprefix(NOTE), key, value, step=step))
        self.notes.sort(key=lambda note: note.seq)
        await history.load(earlier, self.notes)
        return history

    async def _read_steps(self) -> None:
        prefix = f"{self._name}:"
        request = step_pb2.ListStepsRequest(after=name_before(prefix), limit=PAGE // 10, with_results=True)
        while page := await self._read(lambda node: node.steps.ListSteps, request):
            self.steps |= {each.name: each for each in page.steps if each.name.startswith(prefix)}
            if not (page.more and page.steps and page.steps[-1].name.startswith(prefix)):
                return
            request.after = page.steps[-1].name

    async def _read_step(self, name: str) -> None:
        if found := await self._read(lambda node: node.steps.GetStep, step_pb2.GetStepRequest(name=name)):
            self.steps[name] = found.step

    async def _read_bases(self, deltas: list[Delta]) -> None:
        """Read the requests of earlier runs to which these are additions."""
        seen = set(self.steps)
        while deltas:
            if (name := deltas.pop().base_step) and name not in seen:
                seen.add(name)
                if found := await self._read(lambda node: node.steps.GetStep, step_pb2.GetStepRequest(name=name)):
                    deltas += self._requests.add(details_in(found.step.details))

    async def _read(self, method: Callable[[Any], Any], request: Any) -> Any:
        """Return the answer to a read, which includes all that the run had stored when it was read; None for a miss."""
        calls = self._store.calls
        request.agent.CopyFrom(self._store.ref(self._run.agent))
        request.options.CopyFrom(calls.session.read_options(Consistency.SESSION))
        try:
            return await calls.read(method, request, consistency=Consistency.SESSION, timeout_s=None)
        except NotFound as error:
            if error.reason not in (Reason.STEP_NOT_FOUND, Reason.AGENT_NOT_FOUND):
                raise
        return None

    async def _result(self, name: str) -> JSON:
        step = self.steps.get(name)
        return await self._store.load(step.result) if step and step.result else None

    async def _call(self, stored: StoredCall, details: Details, failure: Note | None, times: dict[int, int]) -> RunCall:
        name = stored.name.removeprefix(ONCE) if stored.is_lasting else stored.label.removeprefix(NOTE)
        kind = "model" if details.request else "step" if stored.is_lasting else kind_of(name)
        begun = to_time(times.get(stored.seq, self._run.started_unix_ms))
        call = RunCall(0, stored.name, name, cast("Any", kind), "open", begun, begun_seq=stored.seq, is_step=False)
        if step := self.steps.get(stored.name):
            is_done, has_failed = step.status == step_pb2.STEP_STATUS_COMPLETED, step.HasField("error")
            call = replace(
                call,
                status="done" if is_done else "failed" if has_failed else "open",
                begun=to_time(step.begun_unix_ms),
                ended=to_time(step.ended_unix_ms) if step.ended_seq else None,
                attempts=step.attempt,
                ended_seq=step.ended_seq,
                result=await self._result(stored.name),
                error=f"{step.error.type}: {step.error.message}" if has_failed else "",
                usage=details.usage,
                is_step=True,
                **self._requests.fields(details.request),
            )
        if failure and call.status == "open":
            ended, error = to_time(times.get(failure.seq, 0)), stored_error_text(failure.value["error"])
            call = replace(call, status="failed", ended=ended, ended_seq=failure.seq, error=error)
        return replace(call, version=self._version_at(call.ended_seq or call.begun_seq))

    def _graph_call(self, call: GraphCall, carrier: step_pb2.StepInfo) -> RunCall:
        result = None
        with suppress(ValueError, Corrupt):
            result = decode(unpack(call.result)) if call.result else None
        return RunCall(
            0,
            f"{call.name}#{call.begun_unix_ms}",  # A task that runs again makes its calls under the same names.
            call.label,
            "tool" if call.label.startswith("tool/") else "model",
            "failed" if call.error else "done",
            to_time(call.begun_unix_ms),
            to_time(call.ended_unix_ms),
            result=result,
            error=call.error,
            usage=call.usage,
            version=self._version_at(carrier.ended_seq),
            is_step=False,
            **self._requests.fields(call.request),
        )

    def _version_at(self, seq: int) -> str:
        notes = (each for each in reversed(self.notes) if each.kind == VERSION and each.seq <= seq)
        return next((str(each.value["version"]) for each in notes), "")


def kind_of(label: str) -> str:
    """Return `RunCall.kind` for a call of the run itself that has no request."""
    if label == ASK or label.startswith(APPROVAL):
        return "question"
    if label in WAITS:
        return "wait"
    if label.startswith(("model/", "tool/")):
        return label.partition("/")[0]
    return "store" if label.startswith(OF_ADAPTERS) or is_of_client(label) else "step"


def _nested(found: Sequence[tuple[RunCall, Origin]]) -> Iterator[RunCall]:
    """Yield each call before those inside it. The tasks of a graph are no calls, so they are passed over."""
    names = {digest_of(call.id.partition("#")[0]): call.id for call, _ in found}
    inside: defaultdict[str, list[RunCall]] = defaultdict(list)
    for call, origin in found:
        outer = (names[each] for each in reversed(origin.outer_ids) if each in names)
        siblings = inside[next((each for each in outer if each != call.id), "")]
        at = len(siblings)
        while at and not call.begun_seq and siblings[at - 1].begun > call.begun:  # It has no place in the log.
            at -= 1
        siblings.insert(at, call)
    left = [(call, 0, "") for call in reversed(inside[""])]
    while left:
        call, depth, parent = left.pop()
        yield replace(call, depth=depth, parent=parent)
        left += [(each, depth + 1, call.id) for each in reversed(inside.pop(call.id, []))]
