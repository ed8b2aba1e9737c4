"""The parts of the first tutorial that `test_docs.py` can't follow: the kill, and a model behind an address."""

from __future__ import annotations

import json
import os
import runpy
import signal
import subprocess
import sys
import textwrap
import threading
from contextlib import closing
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Final

import pytest

from tests.cluster.harness.docs import PROGRAM_S, ROOT, blocks
from tests.cluster.harness.folder import Store

PAGE: Final = "docs/tutorials/first-agent.md"
PAUSE: Final = "time.sleep(READING_S)"
KILL: Final = "len(messages) == int(os.environ['KILL_AT']) and os.kill(os.getpid(), 9)"


def _first_version(name: str) -> str:
    return next(block.text for block in blocks(PAGE) if block.file == name)


def test_the_killed_agent_prints_what_the_page_shows(tmp_path: Path) -> None:
    assert PAUSE in _first_version("model.py")
    for name in ("model.py", "tools.py", "support.py"):
        (tmp_path / name).write_text(_first_version(name).replace(PAUSE, KILL))

    def run(kill_at: int, code: int) -> str:
        environment = {name: value for name, value in os.environ.items() if not name.startswith("MODEL_")}
        done = subprocess.run(
            [sys.executable, "-u", "support.py"],
            cwd=tmp_path,
            env={**environment, "KILL_AT": str(kill_at)},
            capture_output=True,
            text=True,
            timeout=PROGRAM_S,
        )
        assert done.returncode == code, done.stderr
        return done.stdout

    with closing(Store(tmp_path / "agents")):
        outputs = [run(5, -signal.SIGKILL), run(0, 0)]
    page = (ROOT / PAGE).read_text(encoding="utf-8")
    assert [text for text in outputs if f":\n\n{textwrap.indent(text, '    ')}\n" not in page] == []


def test_the_model_is_called_at_its_address(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    answer, messages, seen = {"role": "assistant", "content": "Hello!"}, [{"role": "user", "content": "Hi"}], []

    class Service(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            seen.append((self.path, self.headers["Authorization"], body))
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps({"choices": [{"message": answer}]}).encode())

    (tmp_path / "model.py").write_text(_first_version("model.py"))
    complete = runpy.run_path(str(tmp_path / "model.py"))["complete"]
    with HTTPServer(("127.0.0.1", 0), Service) as server:
        server.timeout = PROGRAM_S
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        monkeypatch.setenv("MODEL_URL", f"http://127.0.0.1:{server.server_port}/v1/")
        monkeypatch.setenv("MODEL_NAME", "small")
        monkeypatch.setenv("MODEL_KEY", "key")
        serving = threading.Thread(target=server.handle_request)
        serving.start()
        assert complete(messages, []) == answer
        serving.join()
    assert seen == [("/v1/chat/completions", "Bearer key", {"model": "small", "messages": messages, "tools": []})]
