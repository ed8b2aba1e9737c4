"""Workers in processes that are short of file descriptors or of address space."""

import subprocess
import sys

import pytest

WITHOUT_FILES = """
import asyncio, contextlib, dataclasses, sys
import tallystick

LIMIT, opened = tallystick.Limit("provider", concurrency=1), []

@dataclasses.dataclass
class Answer:
    text: str

@tallystick.step(limit=LIMIT, timeout_s=60)
async def limited() -> Answer:
    return Answer("yes")

@tallystick.workflow(strict=True)
async def turn(agent):
    await tallystick.emit("token")
    await agent.edit_context("plan", lambda plan: plan.list("notes").append("note"))
    await agent.append(tallystick.ops.set("/seen", tallystick.current_run() is not None))
    with contextlib.suppress(TimeoutError):
        await agent.ask("Go on?", response_schema=Answer, timeout_s=0.01)
    return (await limited()).text

async def main():
    async with tallystick.connect("./agents", timeout_s=60) as client, client.worker(turn, ttl_s=60):
        sys.addaudithook(lambda event, args: event == "open" and ".py" in str(args[0]) and opened.append(args[0]))
        run = await client.agent("a").start(turn)
        print(await run.result(), opened)

asyncio.run(main())
"""

WITH_LITTLE_SPACE = """
import asyncio, pathlib, resource
import tallystick

@tallystick.step(attempts=1)
async def read(text):
    return text

@tallystick.workflow(strict=True)
async def report(agent):
    used = int(pathlib.Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
    resource.setrlimit(resource.RLIMIT_AS, (used + 2 * 2**30, resource.getrlimit(resource.RLIMIT_AS)[1]))
    for send in (tallystick.emit, read, lambda text: agent.update({"text": text})):
        try:
            await send("x" * 70_000_000)
        except tallystick.Invalid as error:
            print(error.reason.name)

async def main():
    async with tallystick.connect("./agents", timeout_s=60) as client:
        await client.agent("a").run(report)

resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
asyncio.run(main())
"""


def output_of(program, folder):
    (folder / "worker.py").write_text(program)
    ended = subprocess.run([sys.executable, "worker.py"], cwd=folder, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr
    return ended.stdout


def test_the_first_calls_of_a_worker_read_no_source_file(tmp_path):
    assert output_of(WITHOUT_FILES, tmp_path) == "yes []\n"


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc and a limit on the address space")
def test_an_oversized_value_is_refused_without_a_crash(tmp_path):
    assert output_of(WITH_LITTLE_SPACE, tmp_path).split() == ["TOO_LARGE"] * 3
