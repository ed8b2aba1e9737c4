"""Programs decorate their steps before they connect, so the node of a folder starts later by what that imports."""

from __future__ import annotations

import subprocess
import sys

PROGRAM = """
import sys, tallystick

@tallystick.step
def draft(text):
    return text

print(draft.plain("plain"), *{"asyncio", "grpc", "google.protobuf"} & sys.modules.keys())
"""


def test_decorating_a_step_does_not_load_the_client() -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=True, timeout=60)
    assert done.stdout == "plain\n"
