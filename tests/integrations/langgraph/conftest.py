from __future__ import annotations

from contextlib import ExitStack

import pytest

from tallystick._connection.calls import Calls
from tallystick.integrations.langgraph import TallystickSaver
from tallystick.integrations.langgraph.saver import backlog
from tallystick.runs.pitfalls import warn_once
from tests.integrations.small_cluster import cluster, one_node

__all__ = ["cluster", "one_node"]


@pytest.fixture(autouse=True)
def _no_earlier_warnings():
    warn_once.cache_clear()


@pytest.fixture
def new_saver(endpoints, namespace):
    """Makes savers that share nothing but the cluster, as those of several processes do."""
    with ExitStack() as stack:
        yield lambda **options: stack.enter_context(TallystickSaver(endpoints, namespace=namespace, **options))


@pytest.fixture
def saver(new_saver):
    """For blocking calls."""
    return new_saver()


@pytest.fixture
async def async_saver(endpoints, namespace):
    async with TallystickSaver(endpoints, namespace=namespace) as made:
        yield made


@pytest.fixture
def blocking_client(cluster, namespace):
    with cluster.connect(namespace) as client:
        yield client


@pytest.fixture
def no_timer(monkeypatch):
    """The calls of a run are sent only when they are needed, however slow the machine is."""
    monkeypatch.setattr(backlog, "DELAY_S", 3600)


class Requests(list):
    """The messages that the clients of this process send, without retries."""

    @property
    def names(self):
        return [type(each).__name__ for each in self]

    @property
    def size_bytes(self):
        return sum(each.ByteSize() for each in self)


@pytest.fixture
def requests(monkeypatch):
    sent = Requests()

    def recorded(send):
        def record(self, method, request, *args, **options):
            sent.append(request)
            return send(self, method, request, *args, **options)

        return record

    for name in ("read", "write"):
        monkeypatch.setattr(Calls, name, recorded(getattr(Calls, name)))
    return sent
