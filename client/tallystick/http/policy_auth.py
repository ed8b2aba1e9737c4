"""Enforces a `Policy`: what a user may ask for, what the answers show her, and how many runs she may have."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import AbstractContextManager, aclosing, asynccontextmanager, nullcontext, suppress
from typing import Any, Final, cast
from weakref import WeakValueDictionary

from starlette.exceptions import HTTPException
from starlette.requests import Request

from tallystick._client import Client
from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick._model.json_records import Record
from tallystick._model.log import MAIN
from tallystick.errors import Conflict, NotFound, QuotaExceeded, Reason, Unavailable, Undecided
from tallystick.http.auth import Auth, Start, result_of, with_stored_facts
from tallystick.http.need import Need, Reads
from tallystick.http.policy import Policy
from tallystick.http.store import OpenRun, Store
from tallystick.runs.questions import Question, is_asked_by_tallystick
from tallystick.runs.retries.failures import STEP_AFTER, call_after
from tallystick.workflows.store import IfBusy
from tallystick.workflows.tagging import Tagging
from tallystick.workflows.values import STATUSES, RunStatus

_OF_RUN: Final = ("agent", "id", "workflow", "status", "created", "due", "started", "ended", "wants_message")
_SHOWN: Final[Mapping[Reads, tuple[str, ...]]] = {
    "agents": ("agent", "seq", "time", "revision", "log_size_bytes"),
    "state": ("state", "seq", "time", "revision", "state_version"),
    "runs": _OF_RUN,
    "run": _OF_RUN,
    "output": ("seq", "value", "step", "attempt"),
    "questions": ("id", "agent", "value", "response_schema", "asked", "tag"),
}
"""What users may read, and the members that they get. A new route or member stays hidden until it is added here."""

_EMPTY: Final[Record] = (
    {"detail": "", "recoveries": 0, "usage": {}, "tags": {}, "priority": 0}
    | dict.fromkeys(("warnings", "versions", "questions", "resolve_commands"), ())
    | dict.fromkeys(("checkpoint", "parent", "arguments", "result", "error", "divergence"))
)
"""The values of hidden members that the OpenAPI document requires."""

_CHECKED_RUNS: Final = 1000
"""A user may not retry a team with more unfinished runs than this, since each has to be read."""

_PREFIX: Final = "tallystick.prefix"


class PolicyAuth(Auth):
    """Serves the users of an application with its client, as far as its policy allows."""

    def __init__(self, client: Client, policy: Policy) -> None:
        self._store, self._policy, self.max_body_bytes = Store(client), policy, policy.max_body_bytes
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()  # of users who are adding a run

    def enter(self, request: Request, *, takes_cookie: bool) -> AbstractContextManager[Store]:  # noqa: ARG002
        """Return the application's store."""
        return nullcontext(self._store)

    async def check(self, request: Request, need: Need) -> None:
        """Check the user first, so that a visitor causes no work and learns nothing about the agents of others."""
        user = await result_of(self._policy.user(request))
        if user is None or user == "":
            raise HTTPException(401, "the request needs a user who is logged in")
        prefix = request.scope[_PREFIX] = self._policy.prefix_of(user)
        _require(f"use agents whose names don't begin with {prefix}", need.is_within(prefix))
        if need.action == "read":
            _require(f"read the {need.reads}", need.reads in _SHOWN)
            _require("read other branches", need.branch in ("", MAIN))
            _require("select runs by their tags", not need.tags)
        else:
            await self._check_change(request, need)

    async def _check_change(self, request: Request, need: Need) -> None:
        policy = self._policy
        match need.action:
            case "start":
                body = await request.json()
                if not need.workflow:
                    raise HTTPException(400, "the body names no workflow, or has text that is not valid Unicode")
                _require("start this workflow", need.workflow in policy.start)
                may_pass = policy.may_start(need.workflow, body)
                _require("pass these arguments. Those that it lists must be passed by name", may_pass)
                for option in ("at", "delay_s", "timeout_s", "tags", "priority"):  # A timeout is a way to cancel.
                    _require(f"set {option}", body.get(option) is None)
            case "retry":
                pass  # `retry` checks the run, since it must retry the same failure that it has checked.
            case "cancel":
                _require("force a cancel", not need.force)
                workflow = need.run_workflow or (await self._store.run(need.agent, need.run)).workflow
                _require(
                    "cancel this run" if need.run else "replace runs that she may not cancel", workflow in policy.cancel
                )
            case "answer":
                question = (await with_stored_facts(request, need)).question  # Without one, `admit` answers with 404.
                _require("answer this question", question is None or await self.shows(request, question))
                body = await request.json()  # Applications use the cause to record who has decided.
                _require("set cause", not (isinstance(body, dict) and body.get("cause")))
                if question and isinstance(body, dict):
                    _require("edit a tool call or write its result", not _changes_call(question, body.get("value")))
                    if body.get("tag") is None:
                        raise HTTPException(400, 'the answer needs the "tag" of the question that the user has seen')
            case _:
                _require(f"{need.action} to an agent", need.action == "send" and policy.send)

    async def shows(self, request: Request, question: Question) -> bool:
        """Return whether the user may answer a question."""
        may_answer = self._policy.answer
        if may_answer is None or question.branch != MAIN or is_asked_by_tallystick(question):
            return False
        return await result_of(may_answer(request, question)) is True

    def redacted(self, reads: Reads, record: Record) -> Record:
        """Return the members that users may see."""
        shown = {name: record[name] for name in _SHOWN[reads]} | {
            name: _EMPTY[name] for name in _EMPTY if name in record
        }
        if reads == "run" and self._policy.may_start(str(record["workflow"]), cast("JSON", record["arguments"])):
            shown["arguments"] = record["arguments"]
        if shown.get("step"):  # The name of a step has the values of its `once_per`.
            shown["step"] = digest_of(str(shown["step"]))
        return shown

    def budget_text(self, workflow: str) -> bytes:
        """Return the budget that the policy gives to a workflow."""
        return self._policy.budget_texts.get(workflow, b"")

    def tagging(self, workflow: str) -> Tagging:
        """Return the tags and the priority that the policy gives to a workflow."""
        return self._policy.taggings[workflow]

    async def start(self, request: Request, agent: str, run_id: str | None, if_busy: IfBusy, start: Start) -> str:
        """Start a run within the user's limit.

        A node would also interrupt a run that has arrived after the check, so this cancels just the checked ones.
        """
        _require("choose an id that browsers remove from a path", run_id not in (".", ".."))
        async with self._open_runs(request) as open_runs:
            known = None
            with suppress(NotFound):
                known = await self._store.run(agent, run_id) if run_id else None
            earlier = [run for run in open_runs if known is None or run.number < known.number]
            interrupted = [run for run in earlier if if_busy == "interrupt" and run.agent == agent and run.is_due]
            if known is None:  # A repeated request adds no run.
                may_cancel = self._policy.cancel.issuperset(run.workflow for run in interrupted)
                _require("interrupt a run that she may not cancel", may_cancel)
                replacing = (agent, (await request.json())["workflow"]) if if_busy == "replace" else None
                replaced = [run for run in open_runs if (run.agent, run.workflow) == replacing and not run.has_begun]
                self._check_limit(set(open_runs).difference(interrupted, replaced))
            started = await start("queue" if if_busy == "interrupt" else if_busy)
            try:
                for run in interrupted:  # The newest comes first, so none begins because the one before it has ended.
                    if run.workflow in self._policy.cancel:
                        await self._store.client.agent(agent).get_run(run.id).cancel()
            except (Unavailable, Undecided) as error:
                raise Undecided(error.message, metadata={"idempotency_key": started}) from error
            return started

    async def retry(self, request: Request, store: Store, agent: str, run_id: str, key: str) -> None:
        """Retry a run within the user's limit, unless its code may have undone something, as a refund does."""
        stored, arguments = await store.run_with_arguments(agent, run_id)
        _require("retry a run that she may not start", self._policy.may_start(stored.workflow, arguments))
        if (status := STATUSES[stored.status]) is not RunStatus.FAILED:  # It might fail before the node gets the retry.
            raise Conflict(
                f"run {run_id!r} is {status}, and only a failed run can be retried",
                reason=Reason.RUN_CONFLICT,
                metadata={"run": run_id, "status": str(status)},
            )
        async with aclosing(store.failures(stored)) as failures:
            async for failure, count in failures:
                _check_failure(failure)
                _require(f"retry a team of more than {_CHECKED_RUNS} unfinished runs", count <= _CHECKED_RUNS)
        async with self._open_runs(request) as open_runs:
            self._check_limit(set(open_runs))
            await store.retry(stored, key)

    @asynccontextmanager
    async def _open_runs(self, request: Request) -> AsyncIterator[list[OpenRun]]:
        """Yield the user's open runs. Her other requests to this process add none meanwhile."""
        prefix = request.scope[_PREFIX]
        async with self._locks.setdefault(prefix, asyncio.Lock()):
            yield await self._store.open_runs(prefix)

    def _check_limit(self, open_runs: set[OpenRun]) -> None:
        limit = self._policy.max_open_runs
        if sum(run.workflow in self._policy.start for run in open_runs) >= limit:
            raise QuotaExceeded(
                f"the user has reached her limit of unfinished runs, which is {limit}",
                reason=Reason.RUN_QUOTA,
                metadata={"limit": str(limit)},
                advice="Wait until one of them has ended, or cancel one.",
            )


def _check_failure(failure: Mapping[str, Any]) -> None:
    """Refuse a retry if a step has followed the error, or if the worker hasn't stored whether one has."""
    _require("retry a run in which a step has run after its error", not call_after(failure))
    if "forget" in failure:  # A failure without it, such as that of lost workers, lets the code continue as before.
        _require("retry a run that has failed on a worker of an older version", STEP_AFTER in failure)


def _changes_call(question: Question, answer: object) -> bool:
    """Return whether an answer to LangChain's approval would replace the call that the policy has judged."""
    if not isinstance(answer, dict) or (isinstance(question.value, dict) and not question.tools):
        return False  # A question that is a text may be an approval that can't be shown.
    decisions = [answer, *(listed if isinstance(listed := answer.get("decisions"), list) else ())]
    return any(
        each.get("edited_action") or each.get("type") == "respond" for each in decisions if isinstance(each, dict)
    )


def _require(what: str, is_allowed: object) -> None:
    if not is_allowed:
        raise HTTPException(403, f"the application's policy does not let the user {what}")
