"""Workflows that use eager tasks, or the lazy imports, sentinels and frozen dicts of Python 3.15."""

import asyncio
import subprocess
import sys

import pytest

import tallystick
from tests.wait import WITHIN_S

pytestmark = pytest.mark.slow
from_3_15 = pytest.mark.skipif(sys.version_info < (3, 15), reason="it needs Python 3.15")

MODULES = {
    "bank/__init__.py": "from bank.errors import Declined",
    "bank/errors.py": "class Declined(Exception): ...",
    "markers.py": "NEVER = sentinel('NEVER')",
    "payments.py": "from dataclasses import dataclass\n@dataclass\nclass Payment:\n    amount: int",
    "cards.py": "from payments import *\n@dataclass\nclass Card(Payment):\n    fee: int",
    "children.py": "import tallystick\n@tallystick.workflow\ndef child(agent): ...",
}
PROGRAM = """
import sys
import tallystick.sync
from payments import Payment
lazy from bank import Declined
lazy from cards import Card
lazy from markers import NEVER

@tallystick.step(attempts=1)
def charge():
    raise Declined(NEVER)

@tallystick.step
def choose() -> Payment:
    return Card(4, 1)

@tallystick.step(attempts=1)
def mail():
    assert sys.argv[2] == "replay"

@tallystick.workflow(strict=True)
def order(agent):
    try:
        print(choose() if sys.argv[1] == "result" else charge())
    except Declined as error:
        print("declined", error.args[0] is NEVER)
    except Exception:
        print("another error")
    mail()

with tallystick.sync.connect("./agents") as client:
    client.agent("a").run(order)
"""


@pytest.fixture
def python(tmp_path):
    (tmp_path / "bank").mkdir()
    for name, text in MODULES.items():
        (tmp_path / name).write_text(text)

    def run(program, *arguments):
        (tmp_path / "app.py").write_text(program)
        command = [sys.executable, "app.py", *arguments]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=WITHIN_S, check=False)

    return run


@from_3_15
@pytest.mark.parametrize(("kind", "shown"), [("error", "declined True\n"), ("result", "Card(amount=4, fee=1)\n")])
def test_a_replay_finds_what_the_program_imports_lazily(python, kind, shown):
    first, replay = python(PROGRAM, kind, "first"), python(PROGRAM, kind, "replay")
    assert (first.stdout, replay.stdout, first.returncode, replay.returncode) == (shown, shown, 1, 0)


@from_3_15
def test_a_worker_takes_a_workflow_that_is_imported_lazily(python):
    program = """
lazy from children import child
from tallystick_node.cli.python_objects import load_workflows
print([each.name for each in load_workflows(["__main__"])])
"""
    assert python(program).stdout == "['child']\n"


@from_3_15
async def test_a_state_that_cannot_change_is_refused(tmp_path):
    @tallystick.step
    async def count(state: frozendict[str, int]):  # noqa: F821 - it is new in Python 3.15
        state |= {"count": 1}

    @tallystick.workflow
    async def counting(_agent):
        await count()

    async with tallystick.connect(tmp_path / "agents") as client:
        with pytest.raises(tallystick.Invalid, match="which a frozendict doesn't allow"):
            await client.agent("a").run(counting)


@tallystick.workflow(strict=True)
async def reminding(agent):
    winner, _ = await agent.first(reply=agent.receive(), reminder=agent.sleep(0.01))
    return winner


async def test_a_race_works_on_a_loop_that_starts_tasks_eagerly(tmp_path):
    asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
    async with tallystick.connect(tmp_path / "agents") as client:
        assert await client.agent("a").run(reminding) == "reminder"
