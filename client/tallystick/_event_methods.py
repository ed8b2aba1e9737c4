"""The methods of `Client` for events, and for what happened before what."""

from __future__ import annotations

from collections.abc import AsyncGenerator

from tallystick._model.causality import Changes, Comparison, LogPoint, Observed
from tallystick._model.events import Event
from tallystick._model.json import check_text
from tallystick._model.log import Consistency, Revision
from tallystick._rpc.calls import Calls
from tallystick._watch import watch
from tallystick.causality.queries import changed, compare, watch_changed
from tallystick.errors import Invalid
from tallystick.v1 import state_pb2


class EventMethods:
    """Events of one namespace, and the order of its mutations. `Client` sets the attributes."""

    _calls: Calls
    _namespace: str
    _consistency: Consistency

    def watch(
        self,
        *,
        agent: str | None = None,
        prefix: str | None = None,
        after: Revision | None = None,
        timeout_s: float | None = None,
    ) -> AsyncGenerator[Event, None]:
        """Yield committed events, each once and in order. If a node fails, the watch resumes at another one.

        It also leaves a node that is cut off from the leader, within 8 seconds, if it can reach one that is not.

        Events of an agent come from all of its branches; each event names its branch. Under access rules, those of
        agents and contexts that this client may not read are left out.

        Args:
            agent: only this agent. Not together with `prefix`.
            prefix: only agents with this name prefix. Without `agent` and `prefix`: all agents and contexts of the
                namespace.
            after: events after this revision; None: events from the first step of the iteration on.
            timeout_s: how long to retry without reaching any node; None: without limit.

        Raises:
            Compacted: the events after the revision are no longer kept, or the cluster was restored or created again
                since: rehydrate, then watch from there.
        """
        check_text(agent=agent, prefix=prefix)
        if agent is not None and prefix is not None:
            raise Invalid("give either an agent or a prefix", metadata={"field": "filter"})
        request = state_pb2.WatchRequest(namespace=self._namespace)
        if agent is not None:
            request.agent = agent
        elif prefix:
            request.agent_prefix = prefix
        return watch(self._calls, request, after, timeout_s)

    @property
    def observed(self) -> Observed:
        """The logs and contexts that this client has read, by reads, watches and open contexts."""
        return self._calls.observing.all()

    def observe(self, observed: Observed) -> None:
        """Record reads made elsewhere, for example those that another program sent with `Observed.to_json`.

        Example:
            client.observe(Observed.from_json(message["observed"]))
        """
        self._calls.observing.add(observed)

    async def compare(
        self,
        a: LogPoint | str,
        b: LogPoint | str,
        *,
        consistency: Consistency | None = None,
        timeout_s: float | None = None,
    ) -> Comparison:
        """Return whether mutation `a` happened before `b`, after it, or concurrently, and the evidence.

        A mutation happens after all earlier ones of its log, and after everything that its writer had read, as far as
        clients recorded their reads.

        Example:
            if (await client.compare("planner@12", "worker@7")).relation is CausalRelation.CONCURRENT: ...

        Args:
            a: a point of a log, or its text in the form that `LogPoint.parse` accepts.
            b: likewise.

        Raises:
            NotFound: the agent or the mutation does not exist.
            Compacted: retention has removed the mutation.
        """
        points = [LogPoint.parse(each) if isinstance(each, str) else each for each in (a, b)]
        return await compare(
            self._calls, self._namespace, points[0], points[1], consistency or self._consistency, timeout_s
        )

    async def changed(
        self,
        observed: Observed | None = None,
        *,
        consistency: Consistency | None = None,
        timeout_s: float | None = None,
    ) -> Changes:
        """Return which of the observed logs and contexts have changed since they were read.

        Example:
            if await client.changed(checkpoint.observed): ...  # think again

        Args:
            observed: the reads to check; None: all reads of this client.
        """
        what = observed if observed is not None else self.observed
        return await changed(self._calls, self._namespace, what, consistency or self._consistency, timeout_s)

    def watch_changed(
        self, observed: Observed | None = None, *, timeout_s: float | None = None
    ) -> AsyncGenerator[Changes, None]:
        """Yield the result of `changed` at once, and again after each further change of the observed logs and contexts.

        Args:
            observed: at most 64 logs and 16 contexts; None: all that this client has read until now.
            timeout_s: how long to retry without reaching any node; None: without limit.
        """
        what = observed if observed is not None else self.observed
        return watch_changed(self._calls, self._namespace, what, timeout_s)
