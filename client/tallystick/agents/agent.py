"""An agent with its log, branches, history and outbox."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, suppress
from functools import cached_property, partial
from pathlib import Path
from typing import TypeVar, cast

from tallystick._model import convert
from tallystick._model.json import JSON, JSONLike
from tallystick._model.listings import QUESTIONS, BranchInfo
from tallystick._model.log import Consistency, Revision
from tallystick._rpc.older_nodes import needs_upgraded_nodes
from tallystick._rpc.paged_read import PagedRead
from tallystick.agents.history_remover import HistoryRemover
from tallystick.agents.timeline import read_timeline
from tallystick.agents.timeline_values import Timeline
from tallystick.branches import Branches
from tallystick.erasure import Erasure, ErasureWait
from tallystick.errors import AlreadyExists, Invalid, Reason, TallystickError
from tallystick.history.diff import StateChange
from tallystick.history.history import History, Point
from tallystick.leases.lease import DEFAULT_TTL_S, Lease
from tallystick.leases.write_epoch import WriteEpoch
from tallystick.outbox.log_client import LogClient
from tallystick.outbox.outbox import DEFAULT_PATIENCE_S, Outbox
from tallystick.runs.calls import check_not_generator, is_async
from tallystick.runs.holder import holder_name
from tallystick.runs.lease import RunLease
from tallystick.runs.pause import PauseGrants, PauseLeases
from tallystick.runs.questions import Questions
from tallystick.runs.runs import Execution, Runs, Submit
from tallystick.runs.threads import RunExecutor
from tallystick.v1 import branch_pb2, erasure_pb2, state_pb2

ResultT = TypeVar("ResultT")


class Agent(HistoryRemover):
    """One branch of an agent: its log, state and checkpoints. Created by `Client.agent`; holds no connection.

    Every method may raise `Unavailable` (nothing happened). A write may raise `Undecided` (it may have been applied):
    retry it with `error.metadata["idempotency_key"]`. `timeout_s` limits the whole call, retries included.
    """

    @cached_property
    def _branches(self) -> Branches:
        return Branches(self._calls, self._ref, self._actor)

    @cached_property
    def _questions(self) -> Questions:
        return Questions(self._calls, self.namespace, self._other)

    @cached_property
    def _runs(self) -> Runs:
        pauses = PauseGrants(PauseLeases(self._calls, self._ref, self._actor), self._fence)
        return Runs(self, self._questions, pauses, self._calls.outside)

    @property
    def history(self) -> History:
        """The agent's history: differences, reverts, undo and redo."""
        return History(self, self._branches, partial(self._calls.redacted, self.name))

    async def timeline(
        self,
        *,
        first_seq: int = 1,
        last_seq: int | None = None,
        samples: int = 200,
        limit: int = 200,
        consistency: Consistency | None = None,
        timeout_s: float | None = None,
    ) -> Timeline:
        """Summarize a range of the log of any length in one call: times, checkpoints, turns, steps, leases, forks.

        Example:
            for step in (await agent.timeline()).open_steps:
                print(step.name, "began at seq", step.begun_seq)

        Args:
            first_seq, last_seq: both are included; None: the end of the log. Cut to the retained mutations.
            samples: maximum number of mutations whose time is returned, up to 1000.
            limit: maximum length of each other list, up to 1000.

        Raises:
            NotFound: the agent or the branch does not exist.
            Unavailable: `BEHIND`, the node has an older version.
        """
        read = PagedRead(self._calls, consistency or self._consistency, timeout_s)
        return await read_timeline(read, self._ref, (first_seq, last_seq), samples, limit)

    async def run(
        self,
        function: Callable[..., Awaitable[ResultT]],
        *args: object,
        resume: bool = True,
        ttl_s: float = DEFAULT_TTL_S,
        **kwargs: object,
    ) -> ResultT:
        """Run a function whose steps (`tallystick.step`) happen once, also if the program is killed and started again.

        The function is called with this agent and the arguments. The run continues the last one of the same function
        with the same arguments, unless that has ended. The function then runs again from the top, and its steps,
        questions and child runs return or raise what they did before. A failed run is continued by the next call, which
        tries the failed step again; `raise tallystick.GiveUp(error)` ends it for good.

        Example:
            async def support(agent, tickets):
                for ticket in tickets:
                    await send(ticket["id"], await draft(ticket["text"]))

            await client.agent("support").run(support, tickets)

        The run holds the agent's lease; it waits without a time limit while another process has it. In a program of
        `supervise`, or in a block of `lease`, it uses that one.

        Args:
            args, kwargs: JSON, or what Pydantic converts to it.
            resume: False begins a new run, which has only the results of steps that happen once in the agent's life.
            ttl_s: duration of the lease.

        Returns:
            What the function returns. It is stored only by another run that has called this one.

        Raises:
            StaleOwner: another client has taken over the agent.
            Invalid: the function has no name, an argument is not JSON, or the function is not of the client's kind: the
                asyncio client runs coroutine functions, the blocking one plain functions.
        """
        check_not_generator(function)
        if not is_async(function):
            raise Invalid(
                "the function of a run must be an `async def`; for a plain one, use tallystick.sync",
                metadata={"field": "function"},
            )
        async with self._begin_run(function, args, kwargs, resume=resume, ttl_s=ttl_s) as execution:
            if execution.scope is not None:
                with execution.scope.entered():
                    execution.result = await function(self, *args, **kwargs)
        return cast("ResultT", execution.result)

    async def ask(
        self,
        question: JSONLike,
        *,
        id: str | None = None,  # noqa: A002 - as LangGraph, MCP and others call it
        response_schema: Mapping[str, JSONLike] | type | None = None,
        timeout_s: float | None = None,
    ) -> JSON:
        """Ask a person, and wait for the answer, also across restarts of the program.

        Any client answers: `Client.answer`, or `tallystick answer ID yes`; the log has that command. In a run, the
        answer counts for this question in this run. A changed question is another one.

        Example:
            if await agent.ask(f"Send this? {answer}"):
                await send(ticket["id"], answer)

        Args:
            question: a text, or other JSON.
            id: names the question; needed outside a run. A repeated call with the same id waits for the same answer.
                The question then ends with `Client.withdraw`, or with its agent.
            response_schema: JSON Schema of the answer, or a type that Pydantic knows; None: yes or no.
            timeout_s: how long to wait, counted across restarts. The question stays open, and the run remembers the
                timeout. With 0, only look for an answer, so that other runs of the agent can continue meanwhile.

        Returns:
            The answer: `True` or `False`, or JSON that fits the schema.

        Raises:
            TimeoutError: there is no answer in time.
            NotFound: the question was withdrawn.
            AlreadyExists: the agent asks another question with this id.
        """
        return await self._runs.ask(question, id, response_schema, timeout_s)

    def executor(self, max_workers: int | None = None) -> ThreadPoolExecutor:
        """Return a pool of threads whose tasks belong to the run, and to the step, that submitted them.

        The threads of an ordinary pool are outside the run, so their calls are not steps.

        Example:
            with agent.executor(8) as pool:
                summaries = list(pool.map(summarize, pages))

        Args:
            max_workers: the number of threads, as for `ThreadPoolExecutor`.
        """
        return RunExecutor(max_workers)

    def use_run(self) -> None:
        """Make this thread part of the agent's run, for threads that `executor` has not started.

        Its calls then belong to the run itself, even if a step has started the thread.

        Raises:
            RuntimeError: the agent has no run.
        """
        self._runs.use()

    async def drift(self, state: JSONLike, *, at: Point = None, timeout_s: float | None = None) -> list[StateChange]:
        """Return the differences between a state in memory and the stored one; see `History.drift`.

        Example:
            paths = [change.path for change in await agent.drift(self.state, at=self.seq)]
        """
        return await self.history.drift(state, at=at, timeout_s=timeout_s)

    async def fork(
        self,
        branch: str,
        *,
        at: Point = None,
        at_turn: bool = False,
        exist_ok: bool = False,
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> Agent:
        """Create a branch of this one, which shares the log up to a point. No data is copied.

        Later appends to one branch do not affect the other. The new branch also has the checkpoints and steps of the
        shared part.

        Example:
            trial = await agent.fork("try-b", at="batch-1")
            await trial.append(ops.set("/plan", "b"))

        Args:
            branch: name of the new branch, unique among the agent's branches.
            at: a seq, the name of a checkpoint, or a time; None: the end of the log.
            at_turn: branch at the end of the last completed turn instead.
            exist_ok: if a branch of this name exists, return the agent on it, wherever it began.

        Returns:
            The agent on the new branch, as `client.agent(name, branch=branch)` returns it.

        Raises:
            AlreadyExists: the agent has a branch of that name.
            NotFound: the agent, this branch, or the point does not exist.
            QuotaExceeded: the agent has too many branches, or they are nested too deeply.
        """
        if at is not None and at_turn:
            raise Invalid("use only one of at and at_turn", metadata={"field": "at"})
        try:
            await self._branches.fork(branch, at, at_turn=at_turn, idempotency_key=idempotency_key, timeout_s=timeout_s)
        except AlreadyExists as error:
            if not exist_ok or error.reason is not Reason.BRANCH_EXISTS:
                raise
        return self.on_branch(branch)

    async def copy_to(
        self,
        name: str,
        *,
        expected_seq: int | None = None,
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> Agent:
        """Copy this branch to a new agent of the namespace, atomically. The two are independent afterwards.

        The copy has the state and the retained history with the same seqs, and the checkpoints, pins and turns. Its
        steps have their status and results, but effect keys of their own. Other branches, the lease and open questions
        are not copied.

        Example:
            twin = await agent.copy_to("support-2")

        Returns:
            The new agent, as `client.agent(name)` returns it.

        Raises:
            AlreadyExists: an agent of that name exists.
            NotFound: this agent or branch does not exist.
            Conflict: the log does not end at `expected_seq`; or `SCHEMA_CONFLICT`, the new name has another schema.
            QuotaExceeded: the history has more than 30,000 records or 64 MiB: `compact` it first.
            StaleOwner: a lease is held on the new name.
        """
        await self._branches.copy(name, expected_seq, idempotency_key, timeout_s)
        return self._other(name)

    def on_branch(self, branch: str) -> Agent:
        """Return the agent on another branch, which need not exist. Nothing is sent."""
        return Agent(
            self._calls,
            namespace=self.namespace,
            name=self.name,
            actor=self._actor,
            consistency=self._consistency,
            branch=branch,
        )

    def branches(
        self, *, consistency: Consistency | None = None, timeout_s: float | None = None
    ) -> AsyncGenerator[BranchInfo, None]:
        """Yield the agent's branches ordered by name, `main` included. `timeout_s` limits the fetch of each page.

        Raises:
            NotFound: the agent does not exist.
        """
        return self._branches.list(consistency or self._consistency, timeout_s)

    async def delete_branch(
        self, *, expected_seq: int | None = None, idempotency_key: str | None = None, timeout_s: float | None = None
    ) -> Revision:
        """Delete this branch. The part of the log that it shares with other branches stays.

        Raises:
            NotFound: the agent or the branch does not exist.
            Conflict: `BRANCH_IN_USE`, another branch was forked from this one; or the log does not end at
                `expected_seq`.
            Invalid: the branch is `main`, which only `delete` removes.
        """
        request = branch_pb2.DeleteBranchRequest(
            agent=self._ref,
            idempotency_key=self._calls.key(idempotency_key),
            expected_seq=expected_seq,
            epoch=self._fence.epoch,
            actor=self._actor,
        )
        answer = await self._write(lambda node: node.branches.DeleteBranch, request, timeout_s)
        self._calls.session.saw(answer.revision)
        self._calls.versions.forget(self.name)
        self._calls.observing.remove_log(self.name, self.branch)
        self._forget_log()
        await self._withdraw_questions(self.branch)
        return convert.revision(answer.revision)

    async def delete(
        self, *, expected_seq: int | None = None, idempotency_key: str | None = None, timeout_s: float | None = None
    ) -> Revision:
        """Delete the agent with its log, state, checkpoints and all branches.

        Raises:
            NotFound: the agent does not exist.
            Conflict: the log does not end at `expected_seq`.
            Invalid: this object is on a branch; use `delete_branch` to delete only the branch.
        """
        request = state_pb2.DeleteAgentRequest(
            agent=self._ref,
            idempotency_key=self._calls.key(idempotency_key),
            expected_seq=expected_seq,
            epoch=self._fence.epoch,
            actor=self._actor,
        )
        answer = await self._write(lambda node: node.state.DeleteAgent, request, timeout_s)
        self._calls.session.saw(answer.revision)
        self._calls.versions.forget(self.name)
        self._calls.observing.remove_log(self.name)
        self._forget_log()
        await self._withdraw_questions(None)
        return convert.revision(answer.revision)

    async def erase(
        self, *, wait_s: float = 300.0, idempotency_key: str | None = None, timeout_s: float | None = None
    ) -> Erasure:
        """Delete the agent with its branches, questions and payloads, and remove its data from the files of all nodes.

        It also works for an agent that was deleted or erased before. Each node rewrites its database for it. Backups,
        archives, copies of the agent and shared contexts are not changed.

        Example:
            done = await client.agent("customer-812").erase()
            assert done.is_complete, (done.unfinished, done.leftovers)

        Args:
            wait_s: maximum time to wait for the nodes. They finish by themselves afterwards.
            idempotency_key: a repetition with the same key does not erase an agent that was created in between.
            timeout_s: limits the deletion, and the removal of each 1,000 payloads or chunks.

        Raises:
            NotFound: there never was such an agent.
            StaleOwner: another client holds the lease.
            Invalid: this object is on a branch.
            Unavailable: `BEHIND`, not all nodes are upgraded to this version.
        """
        if not wait_s >= 0:
            raise Invalid("wait_s must be at least 0 seconds", metadata={"field": "wait_s"})
        request = erasure_pb2.EraseAgentRequest(
            agent=self._ref,
            idempotency_key=self._calls.key(idempotency_key),
            epoch=self._fence.epoch,
            actor=self._actor,
        )
        with needs_upgraded_nodes("erasing an agent"):
            answer = await self._write(lambda node: node.erasures.EraseAgent, request, timeout_s)
            while not answer.number:  # the agent's lease has ended with it
                answer = await self._calls.write(
                    lambda node: node.erasures.EraseAgent, request, key=request.idempotency_key, timeout_s=timeout_s
                )
        self._calls.session.saw(answer.revision)
        self._calls.versions.forget(self.name)
        self._calls.observing.remove_log(self.name)
        self._forget_log()
        return await ErasureWait(self._calls, self._ref, answer).result(wait_s)

    def outbox(
        self,
        path: str | Path,
        *,
        patience_s: float = DEFAULT_PATIENCE_S,
        auto_offline: bool = True,
        write_back: bool = False,
        assume_new: bool = False,
    ) -> Outbox:
        """Let the agent work offline: `async with agent.outbox("migrator.outbox") as box: ...`.

        The agent must be the only writer of its log, or hold its lease. Concurrent writes are found when it is online
        again, and `Outbox.reconcile` then decides what happens to the offline ones.

        Args:
            path: the outbox file, which outlives the process. Use one for each log, in one process at a time.
            patience_s: how long an append waits for a majority before the agent goes offline.
            auto_offline: go offline when no majority can be reached; otherwise such an append fails.
            write_back: appends return once they are on the local disk and are sent in the background; `Outbox.flush`
                waits for them.
            assume_new: if the file is new and no majority answers, start with the state `{}` instead of failing.
        """
        return Outbox(
            self._line(),
            path,
            patience_s=patience_s,
            auto_offline=auto_offline,
            write_back=write_back,
            assume_new=assume_new,
        )

    def _other(self, name: str) -> Agent:
        return Agent(self._calls, namespace=self.namespace, name=name, actor=self._actor, consistency=self._consistency)

    def _forget_log(self) -> None:
        """Drop what this object knows of its log, which was deleted."""
        self._steps.forget()
        self._saver.forget()

    async def _withdraw_questions(self, branch: str | None) -> None:
        if not self.name.startswith(QUESTIONS):
            with suppress(TallystickError):  # the deletion has succeeded
                await self._questions.withdraw(self.name, branch=branch)

    def _begin_run(
        self,
        function: Callable[..., object],
        args: tuple[object, ...],
        kwargs: Mapping[str, object],
        *,
        resume: bool,
        ttl_s: float,
        submit: Submit | None = None,
    ) -> AbstractAsyncContextManager[Execution]:
        def make(fence: WriteEpoch, wait_s: float) -> Lease:
            holder = holder_name(self._actor, self._calls.outside.new_key())
            return Lease(self._calls, self._ref, fence, actor=self._actor, holder=holder, ttl_s=ttl_s, wait_s=wait_s)

        lease = RunLease(self.name, self._fence, make)
        return self._runs.begin(function, args, kwargs, lease, resume=resume, submit=submit)

    def _line(self) -> LogClient:
        def on_fork(forked: Agent) -> LogClient:
            return forked._line()

        return LogClient(self, self._calls, self._ref, self._actor, lambda: self._fence.epoch, on_fork)
