"""Queries about causality: the order of two mutations, and changes of logs and contexts that were read."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncGenerator
from copy import replace

from tallystick._connection.calls import AttemptError, Calls
from tallystick._connection.retry import ATTEMPT_S, Retry
from tallystick._connection.watch import NodeStream
from tallystick._model import causality as convert
from tallystick._model.causality import ChangeKind, Changes, Comparison, LogPoint, Observed
from tallystick._model.log import Consistency
from tallystick._model.names import QUESTIONS
from tallystick.causality.read_tracker import CONTEXTS_CARRIED, LOGS_CARRIED
from tallystick.errors import Denied, Invalid, Reason
from tallystick.v1 import causality_pb2


async def compare(
    calls: Calls, namespace: str, a: LogPoint, b: LogPoint, consistency: Consistency, timeout_s: float | None
) -> Comparison:
    """Return the causal relation of two mutations."""
    request = causality_pb2.CompareRequest(
        a=convert.point_message(namespace, a),
        b=convert.point_message(namespace, b),
        options=calls.session.read_options(consistency),
    )
    return convert.comparison(
        await calls.read(lambda node: node.causality.Compare, request, consistency=consistency, timeout_s=timeout_s)
    )


async def changed(
    calls: Calls, namespace: str, observed: Observed, consistency: Consistency, timeout_s: float | None
) -> Changes:
    """Return which of the observed logs and contexts have changed. A long list is sent in several requests."""
    try:
        return await _changed(calls, namespace, observed, consistency, timeout_s)
    except Denied as error:
        if (rest := _without_questions(observed, error)) is None:
            raise
    return await _changed(calls, namespace, rest, consistency, timeout_s)


async def _changed(
    calls: Calls, namespace: str, observed: Observed, consistency: Consistency, timeout_s: float | None
) -> Changes:
    found = Changes()
    for part in _parts(observed):
        request = causality_pb2.ChangedRequest(
            namespace=namespace,
            observed=convert.observed_message(part),
            options=calls.session.read_options(consistency),
        )
        answer = await calls.read(
            lambda node: node.causality.Changed, request, consistency=consistency, timeout_s=timeout_s
        )
        changes = convert.changes(answer)
        found = Changes(found.logs + changes.logs, found.contexts + changes.contexts)
    return found


async def watch_changed(
    calls: Calls, namespace: str, observed: Observed, timeout_s: float | None
) -> AsyncGenerator[Changes]:
    """Yield the changes at once, and after each further change. Resumes at another node when one fails.

    Raises:
        Invalid: `observed` has more logs or contexts than one watch supports.
    """
    if len(observed.logs) > LOGS_CARRIED or len(observed.contexts) > CONTEXTS_CARRIED:
        raise Invalid(
            f"a watch can follow at most {LOGS_CARRIED} logs and {CONTEXTS_CARRIED} contexts",
            metadata={"field": "observed", "limit": str(LOGS_CARRIED)},
        )
    retry: Retry | None = None
    while True:
        calls.check_open()
        endpoint = calls.endpoints.for_any(calls.runtime.clock())
        request = causality_pb2.WatchChangedRequest(
            namespace=namespace,
            observed=convert.observed_message(observed),
            options=calls.session.read_options(Consistency.SESSION),
        )
        try:
            await calls.ready(endpoint, ATTEMPT_S)
            with NodeStream(calls, endpoint, endpoint.causality.WatchChanged(request, metadata=())) as stream:
                while True:
                    response = await stream.read(causality_pb2.ChangedResponse)
                    retry = None
                    calls.answered(endpoint, response.header)
                    calls.session.saw(response.header.revision)
                    changes = convert.changes(response)
                    observed = _advance_observed(observed, changes)
                    if changes:
                        yield changes
        except AttemptError as attempt:
            if (rest := _without_questions(observed, attempt.failure.error)) is not None:
                observed = rest
                continue
            calls.failed(endpoint, attempt.failure)
            if retry is None:
                retry = Retry(calls.runtime.clock() + (math.inf if timeout_s is None else timeout_s), calls.runtime.rng)
            await asyncio.sleep(retry.after(attempt.failure, calls.runtime.clock()))


def _without_questions(observed: Observed, error: Exception) -> Observed | None:
    """Return the reads to check after an error that their questions may have caused, else None.

    A read does not name the agent of a question, without which a grant with a prefix does not cover it.
    """
    logs = tuple(each for each in observed.logs if not each.agent.startswith(QUESTIONS))
    is_denied = isinstance(error, Denied) and error.reason is Reason.DENIED
    return replace(observed, logs=logs) if is_denied and logs != observed.logs else None


def _parts(observed: Observed) -> list[Observed]:
    """Split observed logs and contexts into parts that fit into one request."""
    count = max(-(-len(observed.logs) // LOGS_CARRIED), -(-len(observed.contexts) // CONTEXTS_CARRIED))
    return [
        Observed(
            observed.logs[at * LOGS_CARRIED : (at + 1) * LOGS_CARRIED],
            observed.contexts[at * CONTEXTS_CARRIED : (at + 1) * CONTEXTS_CARRIED],
        )
        for at in range(count)
    ]


def _advance_observed(observed: Observed, changes: Changes) -> Observed:
    """Update the observed points after reported changes, so that the next stream does not report them again."""
    logs = {(each.agent, each.branch): each for each in changes.logs}
    contexts = {each.name: each for each in changes.contexts}
    kept = [
        replace(each, seq=logs[each.agent, each.branch].seq, hash=logs[each.agent, each.branch].hash)
        if (each.agent, each.branch) in logs
        else each
        for each in observed.logs
    ]
    rest = [
        replace(each, cursor_bytes=contexts[each.name].cursor_bytes) if each.name in contexts else each
        for each in observed.contexts
        if each.name not in contexts or contexts[each.name].kind is ChangeKind.MORE
    ]
    return Observed(tuple(kept), tuple(rest))
