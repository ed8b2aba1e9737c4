"""A real pdb in a worker."""

import subprocess
import sys
import time

import pytest

import tallystick
from tests.wait import WITHIN_S, until_sync

TTL_S = 3
FLOWS = """
import tallystick

@tallystick.step
async def stop_in_step():
    breakpoint()
    return 1

@tallystick.workflow
async def stop(agent):
    breakpoint()
    return await stop_in_step()
"""


@pytest.mark.long
def test_a_stop_keeps_the_lease_and_quitting_is_not_retried(tmp_path, monkeypatch):
    monkeypatch.delenv("PYTHONBREAKPOINT", raising=False)
    monkeypatch.delenv("TALLYSTICK_NAMESPACE", raising=False)
    (tmp_path / "flows.py").write_text(FLOWS)
    command = [sys.executable, "-m", "tallystick_node.cli", "work", "flows", "-e", "./agents", f"--ttl={TTL_S}"]
    with (
        tallystick.sync.connect(tmp_path / "agents") as client,
        subprocess.Popen(command, cwd=tmp_path, text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as worker,
    ):
        try:
            run = client.agent("a").start("stop")
            assert any("stop()" in line for line in worker.stdout)
            expiry_s = time.monotonic() + TTL_S + 1
            until_sync(lambda: time.monotonic() > expiry_s, "a lease without renewals has expired")
            print("continue\nquit\ny", file=worker.stdin, flush=True)
            until_sync(lambda: run.status() == "failed", "the run has failed")
            assert run.info().recoveries == 0
            worker.terminate()
            assert worker.communicate(timeout=WITHIN_S)[0].count(")stop_in_step()") == 1
        finally:
            worker.kill()
