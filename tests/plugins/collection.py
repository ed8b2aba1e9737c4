"""Keeps the garbage collector away from the modules and tests that pytest collects.

They live until the end of the run. Looking at them again and again takes a fifth of the time
of the collection, and makes each later full pass of the collector slow.
"""

from __future__ import annotations

import gc

import pytest


def pytest_configure(config):
    # Hypothesis asks the collector who refers to its own generator, and isn't told of a referrer that is frozen.
    config.addinivalue_line("filterwarnings", "ignore:It looks like `register_random` was passed an object")


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()
