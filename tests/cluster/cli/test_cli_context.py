"""Output and exit codes of `tallystick context`, run as real processes against real nodes."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sys
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import pytest
import pytest_asyncio
from click.testing import CliRunner

from tallystick import JSON
from tallystick.contexts import Context
from tallystick_node.cli import main
from tests.cluster.harness.cluster import Cluster

WAIT_S: Final = 60.0
EVIL: Final = "\x1b[31mred\u202e"

pytestmark = pytest.mark.asyncio(loop_scope="module")


@dataclass(frozen=True)
class Ended:
    code: int
    out: str
    err: str


class Shell:
    """Runs `tallystick context` against a node, or all of them."""

    def __init__(self, cluster: Cluster, node_ids: Sequence[str] = ("a",)) -> None:
        endpoints = ",".join(cluster.endpoint(node_id) for node_id in node_ids)
        kept = {name: value for name, value in os.environ.items() if not name.startswith("TALLYSTICK_")}
        self._environment = {**kept, "TALLYSTICK_ENDPOINTS": endpoints, "TALLYSTICK_NAMESPACE": "demo"}
        self._environment["TALLYSTICK_TIMEOUT"] = str(WAIT_S)

    async def start(self, *args: str) -> asyncio.subprocess.Process:
        """As a process of its own."""
        return await asyncio.create_subprocess_exec(
            sys.executable, "-m", "tallystick_node.cli", "context", *args,
            env=self._environment, stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
        )  # fmt: skip

    async def run(self, *args: str) -> Ended:
        """In this process, which spares a second of imports each time."""
        runner = CliRunner(env=self._environment)
        result = await asyncio.wait_for(asyncio.to_thread(runner.invoke, main, ["context", *args]), WAIT_S)
        assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
        ended = Ended(result.exit_code, result.stdout, result.stderr)
        assert not any(c in ended.out + ended.err for c in EVIL if not c.isprintable()), "steers the terminal"
        return ended

    async def good(self, *args: str) -> str:
        """What it prints; it must not fail."""
        ended = await self.run(*args)
        assert ended.code == 0, ended.err
        return ended.out

    async def json(self, *args: str) -> JSON:
        """The same as JSON."""
        value: JSON = json.loads(await self.good(*args, "--json"))
        return value

    async def lines(self, *args: str) -> list[dict[str, JSON]]:
        """The same as JSON Lines."""
        return [json.loads(line) for line in (await self.good(*args, "--json")).splitlines()]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def three(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    async with Cluster(tmp_path_factory.mktemp("cli")) as cluster:
        await cluster.wait_for_leader()
        yield cluster


async def _fill(plan: Context) -> None:
    with plan.transaction("tool:plan#1"):
        plan.map("tasks")["t1"] = EVIL
        plan.map("tasks")["t2"] = {"by": "ann"}
        plan.text("notes").insert(0, "hello")
    await plan.flush()


async def test_a_context_from_its_creation_to_its_end(three: Cluster, tmp_path: Path) -> None:
    shell = Shell(three)
    schema = tmp_path / "schema.json"
    schema.write_text('{"roots": {"tasks": {"type": "map"}, "notes": {"type": "text"}}}')
    made = await shell.json("create", "plan", "--schema", str(schema), "--actor", "op")
    assert isinstance(made, dict)
    assert (made["context"], made["epoch"], made["actor"]) == ("plan", 1, "op")
    assert made["schema"] == json.loads(schema.read_text())
    again = await shell.run("create", "plan")
    assert again.code == 1
    assert "CONTEXT_EXISTS" in again.err
    assert await shell.json("create", "plan", "--exist-ok") == made
    assert [line["context"] for line in await shell.lines("list", "--prefix", "pl")] == ["plan"]
    assert "plan" in await shell.good("list")

    kept = await shell.run("delete", "plan")
    assert kept.code == 2
    assert "--yes" in kept.err
    await shell.good("delete", "plan", "--yes")
    gone = await shell.run("describe", "plan")
    assert gone.code == 1
    assert "CONTEXT_NOT_FOUND" in gone.err
    assert "tallystick context list" in gone.err


async def test_what_is_in_it_by_whom_and_as_it_was(three: Cluster) -> None:
    shell = Shell(three)
    async with three.connect(nodes=["a"], actor="ann") as client, client.context("past") as plan:
        await _fill(plan)
        cursor = (await plan.flush()).to_json()  # The majority that has the edits may lack this node.
        assert '"hello"' in await shell.good("show", "past", "--after", cursor)
        assert await shell.json("show", "past") == {"tasks": {"t1": EVIL, "t2": {"by": "ann"}}, "notes": "hello"}
        saved = await shell.json("save", "past", "first", "--actor", "op")
        assert isinstance(saved, dict)
        assert (saved["version"], saved["actor"]) == ("first", "op")

        done = await shell.json("set", "past", "tasks", "t1", '{"n": 1}', "--actor", "op", "--cause", "by hand")
        assert isinstance(done, dict)
        wanted: JSON = {"tasks": {"t1": {"n": 1}, "t2": {"by": "ann"}}, "notes": "hello"}
        elsewhere = Shell(three, ["b"])
        assert await elsewhere.json("show", "past", "--after", json.dumps(done["cursor"])) == wanted
        before = await shell.json("show", "past", "--at", "version:first")
        assert before == {"tasks": {"t1": EVIL, "t2": {"by": "ann"}}, "notes": "hello"}

        lines = await shell.lines("log", "past")
        assert before == await shell.json("show", "past", "--at", str(lines[0]["number"]))
        assert [(line["actor"], line["cause"]) for line in lines] == [("ann", "tool:plan#1"), ("op", "by hand")]
        assert [line["number"] for line in await shell.lines("log", "past", "--limit", "1")] == [lines[-1]["number"]]
        assert [line["actor"] for line in await shell.lines("log", "past", "--only", "ann")] == ["ann"]
        assert "by hand" in await shell.good("log", "past", "--after", str(lines[0]["number"]))
        assert "first" in await shell.good("versions", "past")
        missing = await shell.run("show", "past", "--at", "never")
        assert missing.code == 1
        assert "VERSION_NOT_FOUND" in missing.err


async def test_size_presence_and_upkeep(three: Cluster) -> None:
    shell = Shell(three)
    async with (
        three.connect(nodes=["a"], actor="ann") as ann,
        ann.context("kept") as hers,
    ):
        await _fill(hers)
        hers.presence.set({"doing": EVIL})
        async with asyncio.timeout(WAIT_S):
            while not await shell.json("presence", "kept"):
                pass
        assert "ann" in await shell.good("presence", "kept")

        size = await shell.json("describe", "kept")
        assert isinstance(size, dict)
        assert isinstance(size["document_size_bytes"], int)
        assert size["document_size_bytes"] > 0
        assert size["node_id"] == "a"
        assert size["subscribers"] == 1
        assert "tombstones" in await shell.good("describe", "kept")

    async with asyncio.timeout(WAIT_S):
        while (await shell.run("verify", "kept")).code != 0:
            pass
    assert "equal" in await shell.good("verify", "kept", "--deep")
    compacted = await shell.json("compact", "kept")
    assert isinstance(compacted, dict)
    assert compacted["epoch"] == 2


async def test_claims_are_listed_released_and_reopened(three: Cluster) -> None:
    shell = Shell(three)
    place = ("work", "tasks", "t1")
    async with three.connect(nodes=["a"], actor="ann") as client, client.context("work") as work:
        board = work.board("tasks")
        board.add("t1")
        await work.flush()
        assert await shell.lines("claims", "work", "tasks") == []
        assert "no such claim" in await shell.good("release", *place)
        claim = await board.claim("t1", ttl_s=3600)
        (line,) = await shell.lines("claims", "work", "tasks")
        assert (line["task"], line["actor"], line["epoch"], line["finished"]) == ("t1", "ann", claim.epoch, False)
        assert "ann" in await shell.good("claims", "work", "tasks")
        released = {"context": "work", "board": "tasks", "task": "t1"}
        assert await shell.json("release", *place, "--epoch", str(claim.epoch + 9)) == {**released, "changed": False}
        assert await shell.json("release", *place) == {**released, "changed": True}
        assert "is not finished" in await shell.good("reopen", *place)
        await (await board.claim("t1")).finish()
        finished = await shell.run("release", *place)
        assert finished.code == 1
        assert "reopen" in finished.err
        assert "finished" in await shell.good("claims", "work", "tasks")
        assert await shell.json("reopen", *place) == {**released, "changed": True}
        await (await board.claim("t1")).release()


@pytest.mark.long
async def test_a_log_is_followed(three: Cluster) -> None:
    shell = Shell(three)
    await shell.good("create", "live")
    process = await shell.start("log", "live", "--follow", "--json")
    assert process.stdout is not None
    async with three.connect(nodes=["a"], actor="ann") as client, client.context("live") as live:
        last = 0
        for value in range(3):
            with live.transaction(f"step {value}"):
                live.map("m")["k"] = value
            await live.flush()
            line = json.loads(await asyncio.wait_for(process.stdout.readline(), WAIT_S))
            assert (line["actor"], line["cause"]) == ("ann", f"step {value}")
            assert line["number"] > last
            last = line["number"]
    process.send_signal(signal.SIGINT)
    _, err = await asyncio.wait_for(process.communicate(), WAIT_S)
    assert process.returncode == 130, err
    assert b"Traceback" not in err


async def test_the_shell_completes_names(three: Cluster, tmp_path: Path) -> None:
    async def complete(words: str, endpoints: str = three.endpoint("a")) -> list[str]:
        environment = {
            "_TALLYSTICK_COMPLETE": "bash_complete",
            "COMP_WORDS": f"tallystick {words}",
            "COMP_CWORD": str(len(words.split())),
            "TALLYSTICK_ENDPOINTS": endpoints,
        }
        result = await asyncio.to_thread(CliRunner().invoke, main, [], env=environment, prog_name="tallystick")
        assert (result.exit_code, result.stderr) == (0, "")
        return result.stdout.replace("plain,", "").split()

    async with three.connect() as client:
        for name in ("tab/ann", "tab/bob", "other"):
            await client.agent(name).update({"n": 1})
        await client.create_context("tabs")
    for words, names in {
        "agent show -n demo tab": ["tab/ann", "tab/bob"],
        "lease show -n demo tab/b": ["tab/bob"],
        "questions -n demo --agent tab/a": ["tab/ann"],
        "context show -n demo tab": ["tabs"],
        "agent list -n dem": ["demo"],
    }.items():
        async with asyncio.timeout(WAIT_S):
            while await complete(words) != names:  # the node may be behind, or slower than a completion waits
                continue
    assert await complete("agent show t", str(tmp_path / "typo")) == []
    assert not (tmp_path / "typo").exists()


async def test_people_see_the_sum_of_a_counter(three: Cluster) -> None:
    shell = Shell(three)
    async with three.connect(nodes=["a"]) as client, client.context("counted") as plan:
        plan.counter("tokens").add(1200)
        after = ("--after", (await plan.flush()).to_json())
    assert json.loads(await shell.good("show", "counted", *after)) == {"tokens": 1200}
    assert list((await shell.json("show", "counted", *after))["tokens"].values()) == [1200]


async def test_stored_text_stays_on_its_line(three: Cluster) -> None:
    shell, forged = Shell(three), "a\nforged"
    await shell.good("create", "lines", "--actor", forged)
    async with three.connect(nodes=["a"]) as client, client.context("lines") as plan:
        with plan.transaction(forged):
            plan.map(forged)["key"] = forged
        await plan.flush()
    for command in ("log", "describe"):
        printed = await shell.good(command, "lines")
        assert "a\\nforged" in printed and "\nforged" not in printed
