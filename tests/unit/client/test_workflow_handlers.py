"""A workflow is suspended in place of an error only if its code would surely not have caught that error."""

from __future__ import annotations

import textwrap
from contextlib import suppress

import pytest

from tallystick._inspection.handlers import may_catch

BLOCKS = [
    "CALL",
    "try: CALL\nfinally: len('')",
    "try:\n  try: CALL\n  finally: len('')\nfinally: len('')",
    "try: len('')\nexcept TimeoutError: pass\nCALL",
    "try: len('')\nexcept TimeoutError: pass\nelse: CALL",
    "try: 1 / 0\nexcept ZeroDivisionError: CALL",
    "try: CALL\nfinally:\n  try: len('')\n  except OSError: pass",
    "try: CALL\nfinally:\n  with suppress(OSError): len('')",
    "try: CALL\nexcept TimeoutError: pass",
    "try: CALL\nexcept (KeyError, TimeoutError) as error: pass\nfinally: len('')",
    "try: CALL\nexcept: pass",
    "try: CALL\nexcept* TimeoutError: pass",
    "try:\n  try: CALL\n  finally: len('')\nexcept TimeoutError: pass",
    "try:\n  for _ in 'a': CALL\nexcept TimeoutError: pass",
    "with suppress(TimeoutError): CALL",
    "with suppress(TimeoutError):\n  try: CALL\n  finally: len('')",
]


def call_to_the_end(function):
    """Return whether the function has caught the error."""
    with suppress(TimeoutError):
        with suppress(StopIteration):
            if (coroutine := function()) is not None:
                coroutine.send(None)
        return True
    return False


@pytest.mark.parametrize("block", BLOCKS)
@pytest.mark.parametrize("is_async", [False, True])
def test_the_bytecode_says_what_then_happens(block, is_async):
    said = []

    def plain():
        said.append(may_catch(call_to_the_end))
        raise TimeoutError

    async def awaited():
        plain()

    names = {"plain": plain, "awaited": awaited, "suppress": suppress}
    body = textwrap.indent(block.replace("CALL", "await awaited()" if is_async else "plain()"), "  ")
    exec(f"{'async ' * is_async}def function():\n{body}", names)  # noqa: S102 - the blocks above
    is_caught = call_to_the_end(names["function"])
    assert said == [is_caught]
