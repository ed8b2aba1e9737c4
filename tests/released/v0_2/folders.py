"""Stores in folders, plain and encrypted, with interrupted runs, questions, secrets, outboxes and backups."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

from checking import Findings, command, connect, contents, environment, equal, refused, run, stores_closed, until
from reading import plain
from tallystick import ops
from tallystick.secrets import Env, FolderKeys

AGENT = (sys.executable, Path(__file__).resolve().with_name("support_agent.py"), "./store")

KEY = "5a" * 32
"""The key of the encrypted store. It protects nothing but this test data."""

DIES_SENDING = """
import asyncio, os, signal, sys, tallystick
from tallystick.outbox.log_client import LogClient

name, send = sys.argv[1], LogClient.send

async def send_and_die(*arguments):
    if name == "arrived":
        await send(*arguments)
    os.kill(os.getpid(), signal.SIGKILL)

async def main():
    async with tallystick.connect("./store", timeout_s=90) as client, client.agent(name).outbox(f"{name}.outbox") as box:
        await box.go_offline()
        for number in range(3):
            await box.append(tallystick.ops.append("/sent", number))
        LogClient.send = send_and_die
        await box.reconcile()

asyncio.run(main())
"""
"""An outbox has format 2 only while several entries are on their way, so this program dies at that moment."""

OUTBOXES = ("arrived", "lost")


class Store:
    """One store with the files that its programs keep beside it."""

    def __init__(self, key: str | None) -> None:
        self.key, self.name = key, "encrypted" if key else "folder"
        self.variables = {"TALLYSTICK_STORE_KEY": key} if key else {}

    def connect(self, folder: Path, store: str = "store"):
        os.environ["CRM_KEY"] = "an example of a key"
        secrets = [Env("CRM_*"), FolderKeys(folder / "subject-keys")]
        return connect(folder / store, store_key=self.key, secrets=secrets, redact=True, actor="maker")

    async def write(self, folder: Path) -> None:
        variables = dict(self.variables)
        if self.key:
            command(folder, "keys", "new", "keys", "--only", "recovery")
            variables["TALLYSTICK_STORE_RECOVERY_KEY"] = str(folder / "keys" / "recovery.pub")
        (folder / "started.jsonl").write_text(run(folder, *AGENT, "start", "ended", "killed", variables=variables, code=-signal.SIGKILL))
        async with self.connect(folder) as client:
            await self._write_questions(client, folder)
            await _write_additions(client)
            await _write_secrets(client)
            for name in OUTBOXES:
                run(folder, sys.executable, "-c", DIES_SENDING, name, variables=variables, code=-signal.SIGKILL)
            command(folder, "backup", "backup.tar", "-e", "./store", variables=variables)

    async def _write_questions(self, client, folder: Path) -> None:
        async def asked(text: str) -> list:
            return [each async for each in client.questions() if text in each.value]

        words, variables = [*AGENT, "start", "asking"], {**environment(), **self.variables}
        with subprocess.Popen(words, cwd=folder, env=variables, stdout=subprocess.DEVNULL) as asking:
            try:
                await until(lambda: asked("known"), "the first question is asked")
                await client.answer((await asked("known"))[0].id, True)
                await until(lambda: asked("How much"), "the second question is asked")
            finally:
                asking.kill()
        for name in ("open", "answered"):
            with contextlib.suppress(TimeoutError):
                await client.agent("booking").ask("Book room 7?", id=name, timeout_s=0)
        await client.answer("answered", False)

    async def use(self, folder: Path, found: Findings) -> None:
        if self.key:
            shutil.copytree(folder / "store", folder / "recovered")
            async with connect(folder / "recovered") as client:
                await refused(client.agent("killed").read(), "WRONG_KEY")
        command(folder, "verify", "folder", "store/data", variables=self.variables)
        async with self.connect(folder) as client:
            found.see(f"{self.name}: the contents", await contents(client))
            found.see(f"{self.name}: the open questions", await _questions(client))
            await self._continue_runs(client, folder, found)
            await _use_additions(client)
            await _use_secrets(client)
            for name in OUTBOXES:
                async with client.agent(name).outbox(folder / f"{name}.outbox") as box:
                    assert (await box.reconcile()).is_clean
                equal(await client.agent(name).get_state(), {"sent": [0, 1, 2]})
        command(folder, "restore", "backup.tar", "--store", "./restored", variables=self.variables)
        async with self.connect(folder, "restored") as client:
            # A restore changes all revisions. The hash of a log stands for its whole history.
            logs = {each.name: [each.hash, await client.agent(each.name).get_state()] async for each in client.agents()}
            found.see(f"{self.name}: the restored backup", plain(logs))
            found.see(f"{self.name}: the open questions", await _questions(client))
            equal(await client.agent("additions").step("pay", lambda: "again"), "receipt")
            await client.agent("restored").append(ops.set("/n", 1))
        if self.key:
            await self._recover(folder)

    async def _continue_runs(self, client, folder: Path, found: Findings) -> None:
        (question,) = [each async for each in client.questions(agent="asking")]
        await client.answer(question.id, 30)
        await client.answer("open", True)
        equal([await client.agent("booking").ask("Book room 7?", id=name, timeout_s=0) for name in ("open", "answered")], [True, False])

        said = [json.loads(line) for line in run(folder, *AGENT, "continue", "killed", "asking", "ended", variables=self.variables).splitlines()]
        found.see(f"{self.name}: what the continued runs did", said)
        # Only the interrupted step runs again, with its effect key. A new run repeats no step that happens once.
        interrupted = json.loads((folder / "started.jsonl").read_text().splitlines()[-1])
        equal(said[:2], [interrupted, ["close", 3]])
        equal([line[1] for line in said if line[0] == "send"], [3, "order-7"])
        equal([each.id async for each in client.questions()], [])

    async def _recover(self, folder: Path) -> None:
        """The recovery key opens the store and its backup."""
        new_key = "a5" * 32
        await stores_closed(folder / "recovered")
        command(folder, "keys", "recover", "./recovered", "--recovery-key", "keys/recovery.key", variables={"TALLYSTICK_STORE_KEY": new_key})
        async with connect(folder / "recovered", store_key=new_key) as client:
            equal(len((await client.agent("killed").get_state())["closed"]), 2)
        command(folder, "verify", "backup", "backup.tar", "--recovery-key", "keys/recovery.key")


async def _questions(client) -> list:
    return [[each.id, each.agent, each.run, each.value, each.response_schema] async for each in client.questions()]


async def _write_additions(client) -> None:
    """Write the kinds of values and commands that 0.2.0 added."""
    erased = client.agent("erased")
    await erased.append(ops.set("/private", True))
    assert (await erased.erase()).is_complete

    agent = client.agent("additions")
    await agent.append(ops.set("/bytes", [b"mostly text\x00", bytes(range(256)), "\ufdd0bytes:a string"]), checkpoint="first")
    await agent.append(ops.add("/n", 1), ops.add("/n", 2), checkpoint="second", metadata={"raw": b"\xff"})
    await agent.step("pay", lambda: "receipt", change=ops.set("/paid", True))
    await agent.delete_checkpoint("first")
    await (await agent.copy_to("copy")).compact()

    merged = client.agent("merged")
    await merged.append(ops.set("/n", 1))
    await (await merged.fork("side")).append(ops.set("/gone", 1))
    await merged.history.merge("side")
    await merged.append(ops.delete("/gone"))


async def _use_additions(client) -> None:
    for name in ("additions", "copy"):
        await client.agent(name).append(ops.increment("/n"))
        state = await client.agent(name).get_state()
        equal(state, {"bytes": [b"mostly text\x00", bytes(range(256)), "\ufdd0bytes:a string"], "n": 2, "paid": True})
    merged = client.agent("merged")
    await merged.on_branch("side").append(ops.set("/m", 1))
    await merged.history.merge("side")
    equal(await merged.get_state(), {"n": 1, "m": 1})  # The recorded merge keeps "/gone" from coming back.


async def _write_secrets(client) -> None:
    agent = client.agent("secrets")
    key = await client.secrets.resolve({"$secret": "env:CRM_KEY"})
    await agent.update({"key": key, "header": f"Bearer {key.reveal()}"})
    await agent.step("log-in", lambda: {"used": key.reveal(), "own": "{{secret:env:CRM_KEY}}"})
    await agent.update({name: await client.secrets.seal(f"the address of {name}", subject=name) for name in ("ann", "bob")})
    await client.secrets.erase_subject("bob")


async def _use_secrets(client) -> None:
    agent = client.agent("secrets")
    state = await agent.get_state()
    equal((await client.secrets.resolve(state["key"])).reveal(), "an example of a key")
    equal((await client.secrets.resolve(state["header"])).reveal(), "Bearer an example of a key")
    equal(await agent.step("log-in", lambda: "again"), {"used": "an example of a key", "own": "{{secret:env:CRM_KEY}}"})
    equal(await client.secrets.unseal(state["ann"], subject="ann"), "the address of ann")
    await refused(client.secrets.unseal(state["bob"]), "SUBJECT_ERASED")
    await client.secrets.erase_subject("ann")
    await refused(client.secrets.unseal(state["ann"]), "SUBJECT_ERASED")
