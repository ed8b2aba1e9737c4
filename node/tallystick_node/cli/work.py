"""`tallystick work`: a process that executes the runs of workflows."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import sys
import threading
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple, TypedDict

import click

from tallystick import Workflow
from tallystick._common.printable import one_line
from tallystick._inspection.stacks import is_in_pool_task
from tallystick.leases.lease import DEFAULT_TTL_S
from tallystick.workflows.worker import CONCURRENCY, GRACE_S
from tallystick_node.cli.connection import Connection, connection_options, upcasters_option
from tallystick_node.cli.errors import CliError, ExitCode
from tallystick_node.cli.output import write_json
from tallystick_node.cli.python_objects import load_workflows
from tallystick_node.cli.reload import Reloader
from tallystick_node.cli.worker_options import export_spans, secrets_options
from tallystick_node.monitoring.health import HealthServer
from tallystick_node.runtime.logs import JsonFormatter, TextFormatter

_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM)
_KILLED_BY: Final = 128
"""Shells add this to the number of the signal that has ended a process."""
_THREADS_END_S: Final = 0.3
_OBSERVE: Final = {"client": True, "task": "task", "off": False}


class _Options(TypedDict):
    concurrency: int
    prefix: str
    ttl_s: float
    grace_s: float
    version: str


class _Started(NamedTuple):
    """A worker of the asyncio client or of the blocking one."""

    holder: str
    workflows: Sequence[Workflow[Any]]
    wait: Callable[[], Awaitable[None]]
    stop: Callable[[], Awaitable[None]]
    is_ready: Callable[[], bool]


@click.command()
@click.argument("modules", metavar="MODULE...", nargs=-1, required=True)
@click.option(
    "--concurrency", type=click.IntRange(1), default=CONCURRENCY, show_default=True, metavar="N",
    help="Number of runs at the same time. Async and plain workflows each get this many.",
)  # fmt: skip
@click.option("--prefix", default="", help="Only runs of the agents whose names begin with this.")
@click.option(
    "--ttl", "ttl_s", type=click.FloatRange(0.1, 3600), default=DEFAULT_TTL_S, show_default=True, metavar="SECONDS",
    help="Duration of the leases. If this process dies, its runs continue elsewhere after this time.",
)  # fmt: skip
@click.option(
    "--grace", "grace_s", type=click.FloatRange(0), default=GRACE_S, show_default=True, metavar="SECONDS",
    help="How long to wait for the steps in progress after SIGTERM or Ctrl-C.",
)  # fmt: skip
@click.option(
    "--actor", default="worker", show_default=True, envvar="TALLYSTICK_ACTOR", help="Name of the author of writes."
)
@click.option("--previews", is_flag=True, help="Store a short form of each step's arguments, for the console.")
@click.option("--record-requests/--no-record-requests", default=True, help="Store the request of each model call.")
@click.option(
    "--version", default="", envvar="TALLYSTICK_WORKER_VERSION", metavar="LABEL",
    help="A label for this code, such as its commit, which each run records.",
)  # fmt: skip
@click.option("--reload", is_flag=True, help="Restart when a Python file below this folder changes. For development.")
@click.option("--health-port", type=click.IntRange(1, 65535), metavar="PORT", help="Answer /livez and /readyz here.")
@click.option("--health-host", default="0.0.0.0", show_default=True, help="Address of --health-port.")  # noqa: S104
@click.option("--tracing", is_flag=True, help="Make OpenTelemetry spans for runs and steps.")
@click.option("--pinned", is_flag=True, help="Use only the given endpoints, and not those that the nodes report.")
@click.option(
    "--observe", type=click.Choice(list(_OBSERVE)), default="client", show_default=True,
    help="Whose reads a mutation records: those of the whole client, those of its task, or none.",
)  # fmt: skip
@click.option(
    "--data-folder", type=click.Path(file_okay=False, path_type=Path),
    help="Folder for local copies of shared contexts.  [default: in memory]",
)  # fmt: skip
@connection_options
@upcasters_option
@secrets_options
def work(
    connection: Connection,
    modules: Sequence[str],
    concurrency: int,
    prefix: str,
    ttl_s: float,
    grace_s: float,
    version: str,
    actor: str,
    health_host: str,
    health_port: int | None,
    observe: str,
    *,
    reload: bool,
    **for_client: Any,
) -> None:
    """Execute the runs of workflows until SIGTERM or Ctrl-C.

    MODULE is the name of a Python module or a file, found from the current folder. The worker runs all workflows that
    the module defines or imports. To select a single workflow, write MODULE:NAME.

    After SIGTERM or Ctrl-C, the worker finishes the steps in progress and hands its runs to other workers. A second
    signal ends it at once.

    \b
    Examples:
      tallystick work app.flows
      tallystick work app/flows.py --endpoints ./agents
    """
    reloader = Reloader(modules) if reload else None
    workflows = _load(modules, reloader)
    handler = logging.StreamHandler()
    handler.setFormatter(JsonFormatter() if connection.as_json else TextFormatter())
    logging.basicConfig(handlers=[handler])  # This does nothing if one of the modules has set up logging.
    options = _Options(concurrency=concurrency, prefix=prefix, ttl_s=ttl_s, grace_s=grace_s, version=version)
    connection = connection.with_options(observe=_OBSERVE[observe], **for_client)
    health_address = f"{health_host}:{health_port}" if health_port else ""
    asyncio.run(_work(connection, workflows, actor, options, reloader, health_address))


def _load(modules: Sequence[str], reloader: Reloader | None) -> list[Workflow[Any]]:
    try:
        return load_workflows(modules)
    except (click.BadParameter, CliError) as error:
        if reloader is None:
            raise
        click.echo(f"Error: {error}\nThe worker waits for a change of the code.", err=True)
        asyncio.run(reloader.changed())
        reloader.restart()


async def _work(
    connection: Connection,
    workflows: Sequence[Workflow[Any]],
    actor: str,
    options: _Options,
    reloader: Reloader | None,
    health_address: str,
) -> None:
    stopping, workers, threads = asyncio.Event(), list[_Started](), threading.enumerate()
    kinds = len({each.is_async for each in workflows})
    async with AsyncExitStack() as stack:
        if connection.options["tracing"]:
            stack.callback(export_spans())
        if health_address:
            await _answer_probes(stack, health_address, lambda: sum(each.is_ready() for each in workers) == kinds)
        for start, is_async in ((_start_plain, False), (_start_async, True)):
            if of_kind := [each for each in workflows if each.is_async == is_async]:
                workers.append(await start(stack, connection, of_kind, actor, options))
                if len(workers) == 1:  # Until now there was no run to hand back, so a signal could simply end it.
                    _on_signals(stopping.set)
        for worker in workers:
            _say_started(connection, worker)
        ends = [asyncio.ensure_future(worker.wait()) for worker in workers]
        signalled = asyncio.create_task(stopping.wait())
        changes = [asyncio.create_task(reloader.changed())] if reloader else []
        await asyncio.wait([signalled, *ends, *changes], return_when=asyncio.FIRST_COMPLETED)
        if not signalled.cancel():
            with suppress(OSError):  # Ctrl-C also ends a program that reads the output.
                click.echo("Finishing the steps in progress. A second signal ends the worker at once.", err=True)
        await asyncio.gather(*(worker.stop() for worker in workers))
        await asyncio.gather(*ends)  # This raises the error of a worker that has stopped by itself.
    if reloader and not stopping.is_set():
        reloader.restart()
    if _has_busy_pool(threads):
        await asyncio.sleep(_THREADS_END_S)
        if _has_busy_pool(threads):  # Python would wait for it, though its run has been handed back.
            _exit_now()


async def _answer_probes(stack: AsyncExitStack, address: str, is_ready: Callable[[], bool]) -> None:
    server = HealthServer(is_ready)
    try:
        await server.start(address)
    except (OSError, ValueError) as error:
        advice = "Choose another --health-port or --health-host."
        raise CliError(f"cannot answer probes at {address}: {error}", ExitCode.UNAVAILABLE, advice) from None
    stack.push_async_callback(server.stop)


def _has_busy_pool(earlier: Sequence[threading.Thread]) -> bool:
    """Return whether a thread of a pool, other than the earlier ones, is running a task."""
    return any(is_in_pool_task(each) for each in threading.enumerate() if each not in earlier)


def _exit_now() -> None:
    with suppress(OSError, ValueError):
        click.echo("A step is still running on a thread. The worker ends without waiting for it.", err=True)
        logging.shutdown()
        sys.stdout.flush()
    os._exit(0)


async def _start_async(
    stack: AsyncExitStack, connection: Connection, workflows: Sequence[Workflow[Any]], actor: str, options: _Options
) -> _Started:
    client = await stack.enter_async_context(connection.open_for_worker(actor=actor))
    worker = await stack.enter_async_context(client.worker(*workflows, **options))
    connection.notice_if_unreachable(client, "the worker keeps trying")
    return _Started(worker.holder, workflows, worker.wait, worker.stop, lambda: worker.is_ready)


async def _start_plain(
    stack: AsyncExitStack, connection: Connection, workflows: Sequence[Workflow[Any]], actor: str, options: _Options
) -> _Started:
    """Start a worker of the blocking client. That blocks the event loop, on which nothing runs yet."""
    from tallystick._blocking.portal import Portal
    from tallystick.sync import SyncClient

    if folder := connection.options["data_folder"]:  # Two clients cannot open the same copy of a context.
        connection = connection.with_options(data_folder=folder / "plain")
    inner = connection.open_for_worker(actor=actor)
    client = stack.enter_context(SyncClient(Portal(), inner))
    worker = stack.enter_context(client.worker(*workflows, **options))
    connection.notice_if_unreachable(inner, "the worker keeps trying")
    # The default executor is for the steps of async workflows, which may occupy all its threads.
    threads, loop = ThreadPoolExecutor(2, "tallystick-work"), asyncio.get_running_loop()
    stack.callback(threads.shutdown, wait=False)
    wait, stop = (partial(loop.run_in_executor, threads, method) for method in (worker.wait, worker.stop))
    return _Started(worker.holder, workflows, wait, stop, lambda: worker.is_ready)


def _on_signals(stop: Callable[[], None]) -> None:
    """Call `stop` after the first signal, and end the process at the second, even if a step blocks the event loop."""
    loop, is_first = asyncio.get_running_loop(), True

    def handle(number: int, _frame: object) -> None:
        nonlocal is_first
        if not is_first or loop.is_closed():
            os._exit(_KILLED_BY + number)
        is_first = False
        loop.call_soon_threadsafe(stop)

    _restore_signals_in_forks()
    for number in _SIGNALS:
        with suppress(NotImplementedError):  # On Windows the loop wakes up by itself.
            loop.add_signal_handler(number, lambda: None)  # This wakes the loop if another thread gets the signal.
        signal.signal(number, handle)


def _restore_signals_in_forks() -> None:
    """Give forked children the present handlers. With those of the worker, they would ignore `terminate()`."""
    if sys.platform == "win32":
        return
    handlers, forking = {number: signal.getsignal(number) for number in _SIGNALS}, threading.local()
    handlers[signal.SIGINT] = signal.default_int_handler  # The present one is that of `asyncio.run`.

    def block() -> None:  # A signal may come before the child has its handlers.
        forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)

    def unblock() -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, forking.mask)

    def restore() -> None:
        while handlers:  # The child's own children keep what it has set.
            signal.set_wakeup_fd(-1)
            signal.signal(*handlers.popitem())
        unblock()

    os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=restore)


def _say_started(connection: Connection, worker: _Started) -> None:
    names = sorted(each.name for each in worker.workflows)
    if connection.as_json:
        write_json({"worker": worker.holder, "namespace": connection.namespace, "workflows": names}, indent=False)
    else:
        click.echo(one_line(f"Worker {worker.holder} runs {', '.join(names)} in namespace {connection.namespace}."))
