"""Runs the journal's tests on plain segments, and again on encrypted ones."""

from __future__ import annotations

import functools

import pytest

from tallystick_node.storage.journal.journal import Journal
from tests.unit.storage.journal.fake_disks import new_data_keys


@pytest.fixture(autouse=True, params=[False, True], ids=["plain", "encrypted"])
def encrypted(request, monkeypatch):
    """Whether `Journal.open` has a key without being given one."""
    if request.param:
        monkeypatch.setattr(Journal, "open", functools.partial(Journal.open, data_keys=new_data_keys()))
    return request.param
