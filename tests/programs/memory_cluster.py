"""A stand-in for the nodes that answers the requests of runs from memory, on the event loop of the simulation.

The client is the real one, apart from its connections. A seed takes a fraction of the time that it takes with a
simulated node, which is what allows thousands of them. Some seeds of each search use the simulated node as well.
"""
# ruff: noqa: N802 - methods are named after the requests

from __future__ import annotations

import asyncio
import gc
import math
from collections import defaultdict
from dataclasses import dataclass, field
from functools import partial
from random import Random
from unittest.mock import patch

from tallystick import Client, Conflict, Consistency, MutationEvent, NotFound, Reason
from tallystick._model import convert
from tallystick._model.json import JSON, decode, encode
from tallystick._model.owned_names import prefix_of_questions
from tallystick.outbox.apply_operations import apply_operation
from tallystick.v1 import common_pb2, lease_pb2, state_pb2, step_pb2
from tallystick_node.sim.clients import SimEnvironment
from tallystick_node.sim.loop import SimLoop
from tallystick_node.sim.network import CLIENTS, Network
from tallystick_node.sim.trace import Trace

_WRITE_S = 0.002
_READ_S = 0.0005


@dataclass(slots=True)
class _Log:
    state: JSON = field(default_factory=dict)
    mutations: list[state_pb2.DecidedMutation] = field(default_factory=list)
    steps: dict[str, step_pb2.StepInfo] = field(default_factory=dict)

    @property
    def lasting(self) -> list[step_pb2.StepInfo]:
        """The last attempts at the steps whose names belong to no run, the newest first."""
        steps = (step for name, step in self.steps.items() if not name.startswith("run::"))
        return sorted(steps, key=lambda step: -step.begun_seq)

    @property
    def ends_run(self) -> bool:
        return any(
            name.endswith(".ended") and step.ended_seq == len(self.mutations) for name, step in self.steps.items()
        )


class MemoryCluster:
    """Has the methods of `SimCluster` that histories use."""

    def __init__(self, seed: int) -> None:
        self.loop = SimLoop()
        self._rng = Random(seed)
        self._network = Network(self.loop, self._rng, Trace(lambda: self.loop.now_s))
        self._namespaces: defaultdict[str, _Namespace] = defaultdict(_Namespace)

    def run(self, scenario):
        collects = gc.isenabled()
        gc.disable()  # it would close the coroutines of killed processes
        watching = patch.multiple("tallystick.runs.questions", watch=self._watch, current_revision=self._revision)
        try:
            with watching:
                return self.loop.run_until_complete(self.loop.create_task(scenario(self)))
        finally:
            self.loop.end()
            if collects:
                gc.enable()

    def connect(self, namespace: str, *, observe: bool = True) -> Client:
        outside = SimEnvironment(self._network, CLIENTS, self._rng)
        level = Consistency.LINEARIZABLE
        client = Client(
            ["a:1"], namespace=namespace, tls=None, consistency=level, timeout_s=20, actor="", outside=outside,
            observe=observe,
        )  # fmt: skip
        client._calls.write = partial(self._answer, self._namespaces[namespace], _WRITE_S)
        client._calls.read = partial(self._answer, self._namespaces[namespace], _READ_S)
        return client

    async def _answer(self, namespace, every_s, _method, request, **_options):
        """Apply a request at once. Its answer arrives with others, as that of a batch does."""
        try:
            return getattr(namespace, type(request).__name__.removesuffix("Request"))(request)
        finally:
            now_s = self.loop.now_s
            await asyncio.sleep((math.floor(now_s / every_s) + 1) * every_s - now_s)

    async def _revision(self, _calls, namespace):
        return convert.revision(self._namespaces[namespace].revision)

    async def _watch(self, _calls, request, after, _timeout_s):
        namespace, position = self._namespaces[request.namespace], after.position
        while True:
            while position == len(namespace.events):
                await namespace.changed.wait()
            agent, decided = namespace.events[position]
            position += 1
            if agent == request.agent if request.agent else agent.startswith(request.agent_prefix):
                mutation = convert.decided_mutation(decided)
                yield MutationEvent(agent, mutation, mutation.revision, "main")


class _Namespace:
    """Has a method for each request, named after it. Leases are always granted, since one process runs at a time."""

    def __init__(self) -> None:
        self.events: list[tuple[str, state_pb2.DecidedMutation]] = []
        self.changed = asyncio.Event()
        self._logs: dict[str, _Log] = {}

    @property
    def revision(self):
        return common_pb2.Revision(position=len(self.events))

    def _log(self, request) -> _Log:
        if request.agent.agent not in self._logs:
            raise NotFound("no such agent", reason=Reason.AGENT_NOT_FOUND)
        return self._logs[request.agent.agent]

    def _append(self, request, mutation) -> int:
        log = self._logs.setdefault(request.agent.agent, _Log())
        for operation in convert.mutation(mutation).operations if mutation.operations else ():
            log.state = apply_operation(decode(encode(log.state)), operation)
        revision = {"position": len(self.events) + 1}
        log.mutations.append(
            state_pb2.DecidedMutation(seq=len(log.mutations) + 1, mutation=mutation, revision=revision)
        )
        self.events.append((request.agent.agent, log.mutations[-1]))
        self.changed.set()
        self.changed.clear()
        return len(log.mutations)

    def AcquireLease(self, request):
        lease = {"epoch": 1, "ttl_ms": 10**9, "holder": request.holder}
        agent, steps = request.agent.agent, []
        log = self._logs.get(agent, _Log())
        for name, step in sorted(log.steps.items()):
            if name.startswith(request.run_prefix):
                kept = {key: getattr(step, key) for key in ("name", "attempt", "begun_seq", "ended_seq", "result")}
                is_completed = step.status == step_pb2.STEP_STATUS_COMPLETED
                steps.append({**kept, "is_completed": is_completed})
                if name.endswith(".ended") and is_completed:
                    break
        has_questions = any(name.startswith(prefix_of_questions(agent)) for name in self._logs)
        start = {"steps": steps, "has_all_steps": True, "has_questions": has_questions, "seq": len(log.mutations)}
        start["has_no_lasting_steps"] = not log.lasting
        start["may_have_lasting_steps"] = bool(log.lasting) and not log.ends_run
        return lease_pb2.AcquireLeaseResponse(lease=lease, run_start=start)

    def ReleaseLease(self, _request):
        return lease_pb2.ReleaseLeaseResponse()

    def DescribeLease(self, _request):
        return lease_pb2.DescribeLeaseResponse()

    def Append(self, request):
        first = len(self._logs.get(request.agent.agent, _Log()).mutations) + 1
        if request.HasField("expected_seq") and request.expected_seq != first - 1:
            raise Conflict("the log ends elsewhere")
        seqs = [self._append(request, mutation) for mutation in request.mutations]
        return state_pb2.AppendResponse(first_seq=first, last_seq=seqs[-1], revision=self.revision)

    def Read(self, request):
        log = self._log(request)
        return state_pb2.ReadResponse(
            header={"revision": self.revision}, seq=len(log.mutations), state=encode(log.state)
        )

    def ListMutations(self, request):
        return state_pb2.ListMutationsResponse(
            mutations=self._log(request).mutations[request.after_seq :][: request.limit]
        )

    def ListAgents(self, request):
        names = sorted(name for name in self._logs if name.startswith(request.prefix))
        agents = [{"agent": {"agent": name}, "seq": len(self._logs[name].mutations)} for name in names]
        return state_pb2.ListAgentsResponse(agents=agents)

    def DeleteAgent(self, request):
        self._log(request)
        del self._logs[request.agent.agent]
        return state_pb2.DeleteAgentResponse()

    def BeginStep(self, request):
        step = self._logs.get(request.agent.agent, _Log()).steps.get(request.name)
        is_granted = step is None or (
            step.status != step_pb2.STEP_STATUS_COMPLETED and step.attempt == request.retry_of
        )
        if is_granted:
            if request.call:
                if request.expected_seq != len(self._logs.get(request.agent.agent, _Log()).mutations):
                    raise Conflict("the log ends elsewhere")
                self._append(request, state_pb2.Mutation(kind="tallystick.call", payload=request.call))
            seq = self._append(request, state_pb2.Mutation(kind="step.begun", cause=request.cause))
            step = self._log(request).steps[request.name] = step_pb2.StepInfo(
                name=request.name,
                status=step_pb2.STEP_STATUS_BEGUN,
                attempt=request.retry_of + 1,
                effect_key=f"{request.agent.agent} {request.name}",
                begun_seq=seq,
                input_digest=request.input_digest,
            )
        return step_pb2.BeginStepResponse(step=step, granted=is_granted)

    def EndStep(self, request):
        if request.begins:
            self.BeginStep(step_pb2.BeginStepRequest(agent=request.agent, name=request.name, cause=request.cause))
        has_failed = request.HasField("error")
        return self._end(request, (), request.error if has_failed else None)

    def CompleteStep(self, request):
        assert not request.refused_change
        return self._end(request, request.operations, None)

    def _end(self, request, operations, error):
        step = self._log(request).steps[request.name]
        assert (step.status, step.attempt) == (step_pb2.STEP_STATUS_BEGUN, request.attempt)
        kind = "step.completed" if error is None else "step.failed"
        step.ended_seq = self._append(
            request, state_pb2.Mutation(kind=kind, operations=operations, cause=request.cause)
        )
        if error is None:
            step.status, step.result = step_pb2.STEP_STATUS_COMPLETED, request.result
        else:
            step.status = step_pb2.STEP_STATUS_FAILED
            step.error.CopyFrom(error)
        return step_pb2.EndStepResponse(step=step)

    def GetStep(self, request):
        if request.name not in self._log(request).steps:
            raise NotFound("no such step", reason=Reason.STEP_NOT_FOUND)
        return step_pb2.GetStepResponse(step=self._log(request).steps[request.name])

    def ListSteps(self, request):
        if request.HasField("lasting"):
            before_seq = request.lasting.before_seq or math.inf
            lasting = [step for step in self._log(request).lasting if step.begun_seq < before_seq]
            steps = [step for step in lasting if step.begun_unix_ms >= request.lasting.since_unix_ms][: request.limit]
            return step_pb2.ListStepsResponse(steps=steps, more=len(steps) == request.limit)
        steps = [step for name, step in sorted(self._log(request).steps.items()) if name > request.after]
        if request.first_with:
            first = (next((step for step in steps if step.name.startswith(each)), None) for each in request.first_with)
            return step_pb2.ListStepsResponse(steps=[step for step in first if step is not None])
        if request.results_only:
            steps = [step for step in steps if step.status == step_pb2.STEP_STATUS_COMPLETED]
        if request.as_lists:
            page = steps[: request.limit]
            names, results = [step.name for step in page], [step.result for step in page]
            return step_pb2.ListStepsResponse(names=names, results=results, more=len(steps) > request.limit)
        return step_pb2.ListStepsResponse(steps=steps[: request.limit], more=len(steps) > request.limit)
