"""Runs the examples of a page of the docs.

Rules of the pages:
- A `python` block runs; one with `asyncio.run(` is a program of its own, others have the names of those before on the
  page, and no others. A block with `file=NAME` is a program that readers save.
- In a `console` block, the commands in `RUN`, `$ tallystick member list|transfer-leadership`, `$ python NAME`,
  `$ pytest NAME` and `$ pytest -n N examples/NAME` run; of `serve`, `dev` and the other `member` commands the
  arguments are checked, of `curl` the address; `$ make` has to name a target, `$ pip install` a clone or the
  placeholder of the git URL, with an extra that exists or with none. Anything else is refused here, so that nothing is
  left untried. `$ tallystick work` runs beside the rest of its page, and has to end with 0 after SIGTERM.
- A `js` block joins with the stock Yjs client: its address has to be one; `test_yjs` runs such clients.
- A `py` or `pycon` block is a signature or a docstring's example. Only the generated reference of the client may have
  them, and `tests/unit/test_api_reference.py` checks them.
- A `toml` block is a node's configuration; the `TALLYSTICK_` variables of an `sh` block have to exist.
"""

from __future__ import annotations

import ast
import asyncio
import inspect
import json
import os
import re
import shlex
import sys
import tomllib
import types
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import click

import tallystick
from tallystick_node.cli import main as cli
from tallystick_node.config.loading import load
from tallystick_node.config.settings import SETTINGS
from tallystick_node.runtime.yjs_and_metrics_port import room_of

ROOT: Final = Path(__file__).resolve().parents[3]
DOCUMENTED_ENDPOINTS: Final = "127.0.0.1:7420,127.0.0.1:7430,127.0.0.1:7440"
GIT_URL: Final = "git+https://HOST/OWNER/tallystick.git"
ENCRYPTION_PAGE: Final = "docs/operations/encryption.md"
"""Its commands need a stopped node: `test_encryption_page.py` runs them."""
PRODUCTION_PAGE: Final = "docs/operations/production.md"
"""It starts nodes of its own: `test_production_page.py` follows it."""
HTTP_PAGE: Final = "docs/guides/other-languages.md"
"""It needs curl, a browser and Node.js: `tests/http_clients/` follows it."""
MODEL_PAGES: Final = ("docs/how-to/debug.md", "docs/how-to/models.md")
"""They need a server in place of the providers: `test_model_page.py` runs them."""
API_PAGES: Final = ("docs/reference/api.md", "docs/reference/api/")
"""They are generated from docstrings, whose examples are fragments."""
PROGRAM_S: Final = 90.0  # it may import a framework and start a node, on a busy machine
PYTEST_S: Final = 120.0  # it starts clusters of its own
EXAMPLE_TESTS_S: Final = 170.0  # all tests of an example, beside the project's other tests
RUN: Final = frozenset(
    {
        "status",
        "questions",
        "access",
        "answer",
        "agent",
        "lease",
        "limit",
        "retention",
        "schema",
        "team",
        "context",
        "payload",
        "certs",
        "keys",
        "verify",
        "backup",
        "restore",
        "run",
        "schedule",
        "worker",
    }
)
CLIENT_VARIABLES: Final = frozenset({"TALLYSTICK_ENDPOINTS", "TALLYSTICK_NAMESPACE"})


@dataclass(frozen=True, slots=True)
class Block:
    """A fenced block of a page: its language, the rest of the fence's line, and the number of its first line."""

    language: str
    info: str
    text: str
    line: int

    @property
    def file(self) -> str:
        """The name under which readers save it, or nothing."""
        return self.info.removeprefix("file=") if self.info.startswith("file=") else ""


def blocks(page: str) -> list[Block]:
    """The fenced blocks of a page, in order."""
    found: list[Block] = []
    lines = (ROOT / page).read_text(encoding="utf-8").splitlines()
    start: int | None = None
    for number, line in enumerate(lines):
        if not line.lstrip().startswith("```"):
            continue
        if start is None:
            start = number
            continue
        indent = len(lines[start]) - len(lines[start].lstrip())
        language, _, info = lines[start].strip().removeprefix("```").partition(" ")
        text = "".join(inside[indent:] + "\n" for inside in lines[start + 1 : number])
        found.append(Block(language, info, text, start + 2))
        start = None
    assert start is None, f"{page}: a block is not closed"
    return found


class Reader:
    """Does what a page says, in `folder`."""

    def __init__(self, endpoints: str, folder: Path, environment: Mapping[str, str] | None = None) -> None:
        self._folder = folder
        self._endpoints = endpoints
        self._workers = AsyncExitStack()
        self._environment = {
            **{name: value for name, value in os.environ.items() if not name.startswith("TALLYSTICK_")},
            **(environment or {}),
            "TALLYSTICK_ENDPOINTS": self._endpoints,
            "PYTHONPATH": os.pathsep.join(str(ROOT / part) for part in (".", "client", "node")),
        }

    def here(self, text: str) -> str:
        """The text with the endpoints of this cluster."""
        return text.replace(DOCUMENTED_ENDPOINTS, self._endpoints)

    async def run(self, page: str, *, shares_names: bool = True) -> None:
        """Run every block in order. With `shares_names`, a block sees the names of those before it."""
        names: dict[str, object] = {}
        try:
            for block in blocks(page):
                try:
                    await self.run_block(page, block, names if shares_names else {})
                except BaseException as error:
                    error.add_note(f"{page}, the block at line {block.line}")
                    raise
        finally:
            client = names.get("client")  # as readers paste it: without `async with`
            if isinstance(client, tallystick.Client):
                await client.close()
            await self._workers.aclose()

    async def run_block(self, page: str, block: Block, names: dict[str, object]) -> None:
        match block.language:
            case "python" if block.file:
                (self._folder / block.file).write_text(
                    self.here(block.text).replace("READING_S = 1.0", "READING_S = 0.0")
                )
            case "python" if "asyncio.run(" in block.text:
                (self._folder / "program.py").write_text(self.here(block.text))
                await self.command(sys.executable, "program.py")
            case "python":
                await self._fragment(page, block, names)
            case "console":
                for line in block.text.splitlines():
                    assert line.startswith("$ "), f"neither a command nor a thing we show: {line}"
                    await self._console(shlex.split(line.removeprefix("$ ")))
            case "toml":
                self._load(block.text)
            case "sh":
                known = CLIENT_VARIABLES | {setting.variable for setting in SETTINGS}
                assert set(re.findall(r"TALLYSTICK_[A-Z_]+", block.text)) <= known
            case "yaml" if page.endswith(("/kubernetes.md", "/workers.md")):
                pass  # tests/deploy renders it, and runs its pods
            case "yaml" if page.endswith("/deploy-new-code.md"):
                pass  # test_how_to.py checks its command
            case "text" if page.endswith("/monitor.md"):
                pass  # tests/deploy/test_monitoring.py runs this query
            case "js":
                urls = re.findall(r'WebsocketProvider\("wss?://[^/"]+(/[^"]+)", "([^"]+)"', block.text)
                assert urls
                assert all(room_of(f"{path}/{name}") for path, name in urls)
            case "py" | "pycon" if page.startswith(API_PAGES):
                pass
            case "json":
                json.loads(block.text)
            case other:
                assert other == "mermaid", f"nobody runs a block of {other!r}"

    async def _fragment(self, page: str, block: Block, names: dict[str, object]) -> None:
        text = "\n" * (block.line - 1) + self.here(block.text)
        code = compile(text, page, "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
        result = types.FunctionType(code, names)()
        if inspect.isawaitable(result):
            await result

    async def _console(self, words: Sequence[str]) -> None:
        match words:
            case ["openssl", ("genpkey" | "pkey"), *_]:
                await self.command(*words)
            case ["tallystick", name, *_] if name in RUN:
                await self.command(sys.executable, "-m", "tallystick_node.cli", *words[1:])
            case ["tallystick", "work", *arguments]:
                await self._workers.enter_async_context(self._working(arguments))
            case ["tallystick", ("serve" | "dev" | "compact-files" | "mcp" | "console") as name, *arguments]:
                cli_command(name).make_context(name, arguments)
            case ["tallystick", "member", ("list" | "transfer-leadership"), *_]:
                await self.command(sys.executable, "-m", "tallystick_node.cli", *words[1:])
            case ["tallystick", "member", name, *arguments]:
                cli_command("member", name).make_context(name, arguments)
            case ["curl", "-s", url]:
                assert re.fullmatch(r"http://127\.0\.0\.1:74[234]2/(healthz|metrics)", url)
            case ["python", name]:
                assert (self._folder / name).exists(), f"no block of the page is {name}"
                await self.command(sys.executable, name, within_s=PYTEST_S)
            case ["pytest", name]:
                assert (self._folder / name).exists(), f"no block of the page is {name}"
                options = ("-p", "no:cacheprovider", "-o", f"faulthandler_timeout={PYTEST_S / 2}", name)
                await self.command(sys.executable, "-m", "pytest", *options, within_s=PYTEST_S)
            case ["pytest", "-n", count, folder] if folder.startswith("examples/"):
                options = ("-p", "no:cacheprovider", "-n", count, str(ROOT / folder))
                await self.command(sys.executable, "-m", "pytest", *options, within_s=EXAMPLE_TESTS_S)
            case ["pip", "install", source]:
                extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
                with_extra = {form for name in extras for form in (f".[{name}]", f"tallystick[{name}] @ {GIT_URL}")}
                assert source in {"/path/to/clone", GIT_URL, *with_extra}
            case ["make", target]:
                assert re.search(rf"^{target}:", (ROOT / "Makefile").read_text(), re.MULTILINE)
            case _:
                assert list(words) == [".", ".venv/bin/activate"], f"nobody tries {words}"

    async def command(self, *words: str, within_s: float = PROGRAM_S) -> str:
        """Runs a program; what it printed. Its exit code has to be 0."""
        process = await asyncio.create_subprocess_exec(
            *words,
            cwd=self._folder,
            env=self._environment,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        out = bytearray()
        try:
            async with asyncio.timeout(within_s):
                while chunk := await process.stdout.read(65536):
                    out += chunk
                await process.wait()
        except TimeoutError as error:
            error.add_note(f"{' '.join(words)} had printed:\n{out.decode(errors='replace')}")
            raise
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()
        text = out.decode()
        assert process.returncode == 0, f"{' '.join(words)} ended with {process.returncode}:\n{text}"
        return text

    @asynccontextmanager
    async def _working(self, arguments: Sequence[str]) -> AsyncIterator[None]:
        words = (sys.executable, "-m", "tallystick_node.cli", "work", *arguments)
        process = await asyncio.create_subprocess_exec(
            *words, cwd=self._folder, env=self._environment, stdout=asyncio.subprocess.PIPE
        )
        try:
            async with asyncio.timeout(PYTEST_S):  # A reader waits for this line too. The SDKs are slow to import.
                assert (await process.stdout.readline()).startswith(b"Worker ")
            yield
            process.terminate()
            async with asyncio.timeout(PROGRAM_S):
                await process.communicate()
            assert process.returncode == 0, f"`tallystick work` ended with {process.returncode}"
        finally:
            with suppress(ProcessLookupError):
                process.kill()
            await process.wait()

    async def start(self, program: str) -> asyncio.subprocess.Process:
        """Starts a program that is to be killed."""
        return await asyncio.create_subprocess_exec(
            sys.executable, program, cwd=self._folder, env=self._environment, stdout=asyncio.subprocess.PIPE
        )

    def _load(self, text: str) -> None:
        """The node's own reading of it, with files where it wants files."""
        folder = self._folder / "etc"
        folder.mkdir(exist_ok=True)
        for name in re.findall(r"/etc/tallystick/([a-z-]+\.(?:pem|pub))", text):
            (folder / name).touch()
        file = folder / "node.toml"
        file.write_text(text.replace("/etc/tallystick", str(folder)))
        needed = {"node_id": "a", "data_folder": "data"}
        given = {name: value for name, value in needed.items() if not re.search(rf"^{name} =", text, re.MULTILINE)}
        load(given, {}, file)


def cli_command(*names: str) -> click.Command:
    command: click.Command = cli
    for name in names:
        assert isinstance(command, click.Group)
        found = command.get_command(click.Context(command), name)
        assert found is not None, f"there is no `tallystick {' '.join(names)}`"
        command = found
    return command
