"""Fixtures that replace those of LangGraph's own tests (`upstream.py`). Each test gets a namespace of its own."""

from __future__ import annotations

import os
import secrets

import pytest

from tallystick.integrations.langgraph import TallystickSaver, TallystickStore

_REPLACED = {"sync_checkpointer", "async_checkpointer", "sync_store", "async_store"}


def _made(kind):
    return kind(os.environ["SUITE_ENDPOINTS"], namespace=f"test-{secrets.token_hex(6)}")  # some tests replace uuid4


@pytest.fixture(params=["tallystick"])
def sync_checkpointer():
    with _made(TallystickSaver) as saver:
        yield saver


@pytest.fixture(params=["tallystick"])
async def async_checkpointer():
    async with _made(TallystickSaver) as saver:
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
