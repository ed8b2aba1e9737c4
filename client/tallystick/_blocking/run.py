"""`SyncAgent.run`: the function of a run is called on the thread of the caller."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from tallystick._blocking.portal import unwrapped
from tallystick._client_state.calls import calls_of
from tallystick.agents.workflow_agent import workflow_log
from tallystick.causality.read_tracker import caller_thread
from tallystick.errors import Invalid, Unavailable, Undecided
from tallystick.leases.lease import DEFAULT_TTL_S
from tallystick.runs.call_identity.disguised_inputs import check_options
from tallystick.runs.call_identity.lanes import own_lane
from tallystick.runs.step_function import check_not_generator, is_async
from tallystick.workflows.check import Checker
from tallystick.workflows.decorator import Workflow
from tallystick.workflows.execution import Blocking
from tallystick.workflows.worker import Worker

if TYPE_CHECKING:
    from tallystick._blocking.portal import Portal
    from tallystick._client import Client
    from tallystick.agents.agent import Agent
    from tallystick.workflows.run_claims import RunClaim
    from tallystick.workflows.values import RunCheck


def run_sync[ResultT](
    agent: Any,
    portal: Portal,
    inner: Agent,
    function: Callable[..., ResultT],
    /,
    *args: object,
    resume: bool,
    ttl_s: float,
    **kwargs: object,
) -> ResultT:
    """Run a plain function as `Agent.run` does a coroutine function.

    Raises:
        Invalid: it is a coroutine function.
    """
    check_options("run", function, args, resume=resume is not True, ttl_s=ttl_s != DEFAULT_TTL_S)
    if isinstance(function, Workflow):
        blocking = Blocking(partial(agent.__class__, portal), portal.submit)
        run, ref, fence = inner.client._run_workflow, inner._ref, inner._fence  # noqa: SLF001
        ran = run(ref, fence, function, args, kwargs, resume=resume, ttl_s=ttl_s, blocking=blocking)
        return cast("ResultT", portal.run(ran))
    check_not_generator(function)
    if is_async(function):
        raise Invalid("the function of a run must be a plain one; for an `async def`, use tallystick.connect")
    block = inner._runs.begin(function, args, kwargs, resume=resume, ttl_s=ttl_s, submit=portal.submit)  # noqa: SLF001
    call = portal.run(block.__aenter__())
    try:
        if call.scope is not None:
            call.scope.run.given_agent = agent
            call.scope.runs()
            with call.scope.entered(), own_lane():
                call.result = function(agent, *args, **kwargs)
    except BaseException as error:
        with suppress(Unavailable, Undecided):  # the function has closed the client
            portal.run(block.__aexit__(type(error), error, error.__traceback__))
        raise
    portal.run(block.__aexit__(None, None, None))
    return cast("ResultT", call.result)


def sync_first(_agent: Any, portal: Portal, inner: Agent, key: str, /, **waits: Callable[[], Any]) -> tuple[str, Any]:
    """Let the async forms of blocking waits race, since a thread that loses couldn't be cancelled."""
    starts = {name: _async_wait(portal, each) for name, each in waits.items()}

    async def race() -> tuple[str, Any]:
        caller_thread.set(None)  # The waits are tasks, whose outcomes are ordered.
        return await inner.first(key, **{name: start() for name, start in starts.items()})

    return portal.run(race())


def _async_wait(portal: Portal, wait: Any) -> Callable[..., Any]:
    if isinstance(wait, partial):
        start, args, options = _async_wait(portal, wait.func), wait.args, dict(wait.keywords)
        if getattr(start, "__name__", "") == "results":
            args = tuple(map(_async_runs, (*args, options.pop("children")) if "children" in options else args))
        elif getattr(start, "__name__", "") == "wait_for":
            args = tuple(map(_async_target, (*args, options.pop("target")) if "target" in options else args))
        return partial(start, *args, **options)
    with suppress(AttributeError):
        own, inner = unwrapped(wait.__self__)
        if own is portal and wait.__name__ in ("ask", "receive", "result", "results", "sleep", "wait_for"):
            return cast("Callable[..., Any]", getattr(inner, wait.__name__))
    raise Invalid(
        "in the blocking client, agent.first takes ask, receive, sleep, wait_for, result and results, uncalled: "
        "agent.first(reply=agent.receive, reminder=functools.partial(agent.sleep, 60)). A thread can't be cancelled, "
        "so start other work as a child run and pass its `result`"
    )


def sync_results(_agent: Any, portal: Portal, inner: Agent, children: Iterable[Any], **options: bool) -> list[Any]:
    """Wait for the runs of blocking handles."""
    return portal.run(inner.results(_async_runs(children), **options))


def _async_runs(children: Iterable[Any]) -> list[Any]:
    """Collect the runs on the caller's thread, since a generator may start them."""
    runs = list(children)
    with suppress(AttributeError):  # `Agent.results` refuses what is no run.
        runs = [unwrapped(each)[1] for each in runs]
    return runs


def sync_wait_for(_agent: Any, portal: Portal, inner: Agent, target: object, **options: Any) -> Any:
    """Wait for a value of a blocking agent or context."""
    return portal.run(inner.wait_for(_async_target(target), **options))


def _async_target(target: object) -> Any:
    with suppress(AttributeError):  # `Agent.wait_for` refuses what is no target.
        return unwrapped(target)[1]
    return target


def sync_release(_claim: Any, portal: Portal, inner: RunClaim) -> None:
    """Release a run's claim. Only the calling thread knows whether an error is the reason."""
    portal.run(inner.__aexit__(None, sys.exception(), None))


def sync_worker(client: Any, portal: Portal, inner: Client, /, *workflows: Workflow[Any], **options: Any) -> Worker:
    """Return a worker that calls plain functions, each on a thread of its own and with a blocking agent."""
    return Worker(calls_of(inner).workflows, workflow_log, workflows, blocking=_blocking(client, portal), **options)


def sync_check(
    client: Any, portal: Portal, inner: Client, /, *workflows: Workflow[Any], **options: Any
) -> list[RunCheck]:
    """Check the open runs against plain functions, which are called as a worker calls them."""
    blocking = _blocking(client, portal)

    async def check() -> list[RunCheck]:
        return await Checker(calls_of(inner).workflows, workflow_log, workflows, blocking, **options).check_all()

    return portal.run(check())


def _blocking(client: Any, portal: Portal) -> Blocking:
    blocking_agent = client.agent("any").__class__  # That class is generated into a module that imports this one.
    return Blocking(partial(blocking_agent, portal), portal.submit)
