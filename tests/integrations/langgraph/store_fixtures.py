"""Fixtures of the store's tests."""

import time

import pytest

import tallystick.sync
from tallystick.integrations.langgraph import TallystickStore
from tallystick.integrations.langgraph.store import records


@pytest.fixture
def make_store(endpoints, namespace):
    """Makes stores on the same data, each with its own connections."""
    made = []

    def make(**options):
        made.append(TallystickStore(endpoints, namespace=namespace, **options))
        return made[-1]

    yield make
    for each in made:
        each.close()


@pytest.fixture
def store(make_store):
    return make_store()


@pytest.fixture
def plain_client(endpoints, namespace):
    with tallystick.sync.connect(endpoints, namespace=namespace) as client:
        yield client


class Clock:
    """The store's clock, which a test moves forward."""

    ahead_minutes = 0

    def time_ns(self):
        return time.time_ns() + int(self.ahead_minutes * 60e9)


@pytest.fixture
def clock(monkeypatch):
    moved = Clock()
    monkeypatch.setattr(records, "time", moved)
    return moved


def keys(items):
    return [item.key for item in items]
