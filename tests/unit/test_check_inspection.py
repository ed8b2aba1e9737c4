"""The part of `make lint` that keeps inspection in its package."""

from __future__ import annotations

import pytest

from scripts.check_inspection import forbidden


@pytest.mark.parametrize(
    ("source", "names"),
    [
        ("import gc as collector", ["gc"]),
        ("from dis import Bytecode", ["dis"]),
        ("from sys import _getframe", ["_getframe"]),
        ("frame.f_locals", ["f_locals"]),
        ("inspect.stack()", ["inspect.stack"]),
        ("getattr(task, '_fut_waiter', None)", ["_fut_waiter"]),
        ("asyncio.events._get_running_loop()", ["asyncio.events._get_running_loop"]),
        ("future._callbacks", ["_callbacks"]),
        ("self._callbacks, inspect.signature, disk.f_bavail", []),
    ],
)
def test_each_form_of_inspection_is_found(source, names):
    assert list(forbidden(source)) == [(1, name) for name in names]
