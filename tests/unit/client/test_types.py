"""What mypy and pyright say of programs: they find the marked mistakes, and nothing in the manual."""

import re
import shutil
import subprocess
import sys
from importlib.resources import files

import pytest

from tests.cluster.harness.docs import ROOT, blocks
from tests.installed_wheel import SKILL

PROGRAM = """
from typing import Any, assert_type
import tallystick
from tallystick import Agent

@tallystick.workflow
async def count(agent: Agent, text: str, times: int = 1) -> int:
    return len(text)

@tallystick.workflow(name="other", strict=True)
async def named(agent: Agent) -> str:
    return ""

@tallystick.step(attempts=2, retry_on=tallystick.is_transient)
async def draft(text: str) -> str:
    return text

@tallystick.step(name="pay", once_per="order")
async def pay(order: int, amount: int, *, effect_key: str) -> int:
    return amount

@tallystick.step
async def close(ticket: int, state: dict[str, Any]) -> None: ...

@tallystick.step
async def note(state: dict[str, Any], text: str) -> None: ...

class Shop:
    @tallystick.step
    async def ship(self, order: int, effect_key: str) -> int:
        return order

async def plain(agent: Agent, text: str) -> str:
    return text

async def main(agent: Agent, any_workflow: tallystick.Workflow[int] = count) -> None:
    assert_type(await (await agent.start(count, "a")).result(), int)
    assert_type(await (await agent.start(count, "a", times=2, id="x")).result(), int)
    assert_type(await (await agent.start(named, at=5)).result(), str)
    assert_type(await (await agent.start(any_workflow, 1)).result(), int)
    await agent.start(count, text="a", id="x", if_busy="reject")
    await agent.start("count", 1, id="x")
    await agent.start(count, 5)  # mistake
    await agent.start(count)  # mistake
    await agent.start(count, txt="a")  # mistake
    await agent.start(count, "a", "b", id="x")  # mistake
    await agent.start(count, "a", if_busy="wait")  # mistake
    await agent.start(plain, "a")  # mistake
    await agent.schedule("s", count, "a", times=2, cron="* * * * *")
    await agent.schedule("s", count, 5, cron="* * * * *")  # mistake
    assert_type(await agent.run(count, "a"), int)
    assert_type(await agent.run(plain, "a", resume=False), str)
    await agent.run(count, 5)  # mistake
    await agent.run(plain, 5)  # mistake
    assert_type(await draft("a"), str)
    await draft(5)  # mistake
    assert_type(await pay(1, amount=2), int)
    await pay.done(1)
    assert_type(await close(1), None)
    await close(ticket=1)
    await note("a")
    assert_type(await Shop().ship(1), int)
    list(map(pay, [1], [2]))
    await close("1")  # mistake
    await pay(1, "2")  # mistake
    await agent.start(count, 5, at=5)  # mistake
    await agent.start(count, "a", "b", timeout=5)  # mistake
    await agent.start(count, 5, if_busy="reject")  # mistake
    assert_type(await agent.ask("Where?", as_type=Shop), Shop)
    assert_type(await agent.receive(as_type=list[Shop]), list[Shop])
    assert_type(await agent.receive(as_type=Shop, timeout_s=1), Shop | None)
    await agent.receive(as_type=Shop | int)
    assert_type(await agent.ask("Sure?"), bool)
    assert_type(await agent.ask("How many?", response_schema=int), int)
    print((await agent.ask("Who?", response_schema={"type": "object"}))["name"])
    print((await agent.get_state())["messages"])
"""
BLOCKING = re.sub("async |await ", "", PROGRAM).replace(" import Agent", ".sync import SyncAgent as Agent")


def errors(checker, folder):
    """Return the checker's messages by file and line."""
    command = [sys.executable, "-m", "mypy", "--follow-imports=silent", "."]
    if checker == "pyright":  # Its Python wrapper would look for a newer version on the network.
        node = shutil.which("node") or pytest.skip("pyright needs Node.js")
        command = [node, str(files("pyright") / "dist" / "index.js"), "--pythonpath", sys.executable]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    found = re.findall(r"(\w+\.py):(\d+):(?:\d+ -)? error: (.*)", done.stdout)
    assert done.returncode == bool(found), done.stdout + done.stderr
    return {(file, int(line)): text for file, line, text in found}


@pytest.mark.long
@pytest.mark.parametrize("checker", ["mypy", "pyright"])
def test_a_checker_finds_the_mistakes_and_nothing_else(checker, tmp_path):
    marked = set()
    for file, text in (("awaited.py", PROGRAM), ("blocking.py", BLOCKING)):
        (tmp_path / file).write_text(text)
        marked |= {(file, number) for number, line in enumerate(text.splitlines(), 1) if "# mistake" in line}
    found = errors(checker, tmp_path)
    assert {place: found.get(place, "missed") for place in marked ^ found.keys()} == {}


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("checker", ["mypy", "pyright"])
def test_the_programs_of_the_manual_pass(checker, tmp_path):
    pages = [each for each in (ROOT / "docs").rglob("*.md") if each.parent.name != "integrations"]
    for number, page in enumerate([ROOT / "README.md", ROOT / SKILL, *sorted(pages)]):
        programs = {each.file[:-3]: each.text for each in blocks(str(page)) if each.file.endswith(".py")}
        programs = {name: text for name, text in programs.items() if "pydantic_ai" not in text}  # It isn't installed.
        for name, text in programs.items():  # Several pages use the same names for their files.
            renamed = re.sub(rf"(?m)^from ({'|'.join(programs)}) import", rf"from \1_{number} import", text)
            renamed = re.sub(rf"(?m)^import ({'|'.join(programs)})$", rf"import \1_{number} as \1", renamed)
            (tmp_path / f"{name}_{number}.py").write_text(renamed)
    assert errors(checker, tmp_path) == {}
