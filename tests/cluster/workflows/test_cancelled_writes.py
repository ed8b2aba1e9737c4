"""A blocking workflow whose worker dies at a write, and that is then cancelled."""

import subprocess
import sys

PROGRAM = """
import os, sys
import tallystick

@tallystick.step
def clean():
    pass

@tallystick.workflow(strict=True)
def use(agent):
    try:
        clean()
    finally:
        if sys.argv[1] == "die":
            os._exit(0)
        agent.update({"room": "free"})
    agent.update({"room": "too late"})

with tallystick.sync.connect("./agents", timeout_s=60) as client:
    run = client.agent("guest").start(use, id="stay")
    if sys.argv[1] == "cancel":
        run.cancel()
    with client.worker(use, ttl_s=10):
        try:
            run.result()
        except tallystick.RunCancelled:
            print(client.agent("guest").get_state()["room"], *run.info().warnings)
"""


def test_the_replay_makes_the_write_and_then_gets_the_cancel(tmp_path):
    (tmp_path / "worker.py").write_text(PROGRAM)
    for action, expected in (("die", ""), ("cancel", "free\n")):
        command = [sys.executable, "worker.py", action]
        ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
        assert (ended.returncode, ended.stdout) == (0, expected), ended.stderr
