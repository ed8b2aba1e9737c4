"""Fixtures that replace those of LangGraph's own tests (`upstream.py`). Each test gets a namespace of its own."""

from __future__ import annotations

import os
import secrets

import pytest
from langgraph.checkpoint.memory import InMemorySaver

from tallystick.integrations.langgraph import TallystickSaver, TallystickStore

_REPLACED = {"sync_checkpointer", "async_checkpointer", "sync_store", "async_store"}
_OWN_CLASSES = [
    ("tests.agents", "AgentAction"),
    ("tests.agents", "AgentFinish"),
    ("tests.test_pregel", "InnerObject"),
    ("tests.test_pregel", "Input"),
    ("tests.test_pydantic", "FunctionalState"),
]
_FAILING_IN_MEMORY = {
    "tests/test_large_cases.py::test_weather_subgraph",
    "tests/test_large_cases_async.py::test_weather_subgraph",
    "tests/test_pregel_async.py::test_imp_exception",
}
"""These also run with LangGraph's own saver. They may fail with ours only as long as they fail with that one."""


def _made(kind, **options):
    namespace = f"test-{secrets.token_hex(6)}"  # some tests replace uuid4
    return kind(os.environ["SUITE_ENDPOINTS"], namespace=namespace, **options)


@pytest.fixture(params=["tallystick", "reference"])
def sync_checkpointer(request):
    with _made(TallystickSaver, allowed_types=_OWN_CLASSES) as saver:
        yield saver if request.param == "tallystick" else InMemorySaver()


@pytest.fixture(params=["tallystick", "reference"])
async def async_checkpointer(request):
    async with _made(TallystickSaver, allowed_types=_OWN_CLASSES) as saver:
        yield saver if request.param == "tallystick" else InMemorySaver()


@pytest.fixture(params=["tallystick"])
def sync_store():
    with _made(TallystickStore) as store:
        yield store


@pytest.fixture(params=["tallystick"])
async def async_store():
    async with _made(TallystickStore) as store:
        yield store


def pytest_collection_modifyitems(items):
    chosen = []
    for item in items:
        kinds = {item.callspec.params.get(name) for name in _REPLACED} if hasattr(item, "callspec") else set()
        if item.nodeid.partition("[")[0] in _FAILING_IN_MEMORY:
            item.add_marker(pytest.mark.xfail(reason="it fails with InMemorySaver", raises=AssertionError, strict=True))
            chosen.append(item)
        elif not _REPLACED.isdisjoint(item.fixturenames) and "reference" not in kinds:
            chosen.append(item)
    items[:] = chosen
