"""Fixtures that replace those of LangGraph's own tests (`upstream.py`). Each test gets a namespace of its own."""

from __future__ import annotations

import os
import secrets

import pytest

from tallystick import Conflict
from tallystick.integrations.langgraph import TallystickSaver, TallystickStore

_REPLACED = {"sync_checkpointer", "async_checkpointer", "sync_store", "async_store"}
_OWN_CLASSES = [
    ("tests.agents", "AgentAction"),
    ("tests.agents", "AgentFinish"),
    ("tests.test_pregel", "InnerObject"),
    ("tests.test_pregel", "Input"),
    ("tests.test_pydantic", "FunctionalState"),
]
_WITH_TWO_WRITERS = {
    "test_a_run_keeps_its_own_writes_after_an_aupdate_made_next_to_it",
    "test_a_run_keeps_its_own_writes_after_an_update_made_during_it",
    "test_an_aupdate_next_to_a_run_does_not_read_the_runs_later_writes",
    "test_an_update_during_a_run_does_not_read_the_runs_later_writes",
}
"""They expect two writers to fork a thread, which the saver promises to refuse."""


def _made(kind, **options):
    namespace = f"test-{secrets.token_hex(6)}"  # some tests replace uuid4
    return kind(os.environ["SUITE_ENDPOINTS"], namespace=namespace, **options)


@pytest.fixture(params=["tallystick"])
def sync_checkpointer():
    with _made(TallystickSaver, allowed_types=_OWN_CLASSES) as saver:
        yield saver


@pytest.fixture(params=["tallystick"])
async def async_checkpointer():
    async with _made(TallystickSaver, allowed_types=_OWN_CLASSES) as saver:
        yield saver


@pytest.fixture(params=["tallystick"])
def sync_store():
    with _made(TallystickStore) as store:
        yield store


@pytest.fixture(params=["tallystick"])
async def async_store():
    async with _made(TallystickStore) as store:
        yield store


def pytest_collection_modifyitems(items):
    items[:] = [item for item in items if not _REPLACED.isdisjoint(item.fixturenames)]
    for item in items:
        if item.originalname in _WITH_TWO_WRITERS:
            item.add_marker(pytest.mark.xfail(reason="the second writer is refused", raises=Conflict, strict=True))
