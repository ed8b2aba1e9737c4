"""What the tests of plain runs, steps and leases share."""

from __future__ import annotations

import functools
import inspect

from tallystick.testing import SimCluster

_GIVEN = ("cluster", "client", "agent")


def simulated(nodes=1, seed=1, **settings):
    """Make a test of an `async def`.

    It can take a new `cluster`, a `client` with the actor "me", and that client's `agent` "a". Other parameters are
    fixtures.
    """

    def decorate(scenario):
        signature = inspect.signature(scenario)

        @functools.wraps(scenario)
        def test(**fixtures):
            def call(**given):
                return scenario(**{name: given[name] for name in _GIVEN if name in signature.parameters}, **fixtures)

            async def play(cluster):
                if signature.parameters.keys().isdisjoint({"client", "agent"}):
                    await call(cluster=cluster)
                    return
                async with cluster.connect(actor="me") as client:
                    await call(cluster=cluster, client=client, agent=client.agent("a"))

            with SimCluster(nodes=nodes, seed=seed, **settings) as cluster:
                cluster.run(play)

        fixtures = [each for each in signature.parameters.values() if each.name not in _GIVEN]
        test.__signature__ = signature.replace(parameters=fixtures)
        del test.__wrapped__
        return test

    return decorate
