"""For the tests of the examples with workflows: their processes, and a model behind an address like OpenAI's."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from examples.model import fake_deltas

ROOT = Path(__file__).resolve().parents[2]
KEY = "key-of-the-test"


class Programs(contextlib.ExitStack):
    """Starts Python programs in the project's folder, and kills them at the end. All print into one file."""

    def __init__(self, folder, endpoints, namespace, model=None):
        super().__init__()
        self._log = folder / "programs.log"
        own = {name: text for name, text in os.environ.items() if not name.startswith(("MODEL_", "TALLYSTICK_"))}
        own |= {"TALLYSTICK_ENDPOINTS": endpoints, "TALLYSTICK_NAMESPACE": namespace}
        self._environment = own | (model.environment if model else {})
        self.callback(lambda: print(self.output))  # pytest shows it if the test fails

    @property
    def output(self):
        return self._log.read_text()

    def start(self, module, *arguments, **options):
        with self._log.open("a") as log:
            command = [sys.executable, "-m", module, *arguments]
            process = subprocess.Popen(command, cwd=ROOT, env=self._environment, stdout=log, stderr=log, **options)
        self.enter_context(process)
        self.callback(process.kill)
        return process

    def work(self, module, *arguments):
        return self.start("tallystick_node.cli", "work", module, *arguments)


def process_of(worker, processes):
    """Returns the process that `RunInfo.worker` names."""
    (found,) = [each for each in processes if f":{each.pid}#" in worker]
    return found


class ModelServer(ThreadingHTTPServer):
    """Streams the answers of the fake model. A test chooses prompts by a text that their first line contains.

    Attributes:
        prompts: the first line of the last message of each request.
        held: the answers to these prompts stop after two parts, until `release`.
        faults: the next request with such a prompt gets this HTTP status; with 200, only two parts of the answer.
    """

    request_queue_size = 64

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.requests, self.prompts, self.held, self.faults = [], [], set(), {}
        self.changed = threading.Condition()
        self._thread = threading.Thread(target=self.serve_forever, args=(0.01,))

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *_):
        self.release()
        self.shutdown()
        self._thread.join()
        self.server_close()

    @property
    def environment(self):
        url = f"http://127.0.0.1:{self.server_port}/v1"
        return {"MODEL_URL": url, "MODEL_NAME": "small", "MODEL_KEY": KEY, "no_proxy": "127.0.0.1"}

    def count(self, text):
        return sum(text in prompt for prompt in self.prompts)

    def release(self):
        with self.changed:
            self.held.clear()
            self.changed.notify_all()


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        server, request = self.server, json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        prompt = request["messages"][-1]["content"].splitlines()[0]
        with server.changed:
            server.requests.append(request)
            server.prompts.append(prompt)
            fault = server.faults.pop(next((text for text in server.faults if text in prompt), None), None)
        is_right = (self.path, self.headers["Authorization"]) == ("/v1/chat/completions", f"Bearer {KEY}")
        with contextlib.suppress(ConnectionError):  # The worker may have been killed.
            self.send_response((fault or 200) if is_right and request["stream"] else 400)
            self.end_headers()
            deltas = [part for delta in fake_deltas(request) for part in _in_parts(delta)]
            self._send(deltas[:2])
            if fault is None:
                with server.changed:
                    server.changed.wait_for(lambda: not any(text in prompt for text in server.held))
                self._send(deltas[2:])
                self._send([{}], finish_reason="stop")
                self.wfile.write(b'data: {"choices": [], "usage": {}}\n\ndata: [DONE]\n\n')

    def log_message(self, *_):
        pass

    def _send(self, deltas, finish_reason=None):
        for delta in deltas:
            chunk = {"choices": [{"index": 0, "delta": delta, "finish_reason": finish_reason}]}
            self.wfile.write(f"data: {json.dumps(chunk)}\n\n".encode())


def _in_parts(delta):
    """Real services send the name of a tool first, and then its arguments piece by piece."""
    if "tool_calls" not in delta:
        return [delta]
    (call,) = delta["tool_calls"]
    text = call["function"]["arguments"]
    parts = [{**call, "function": {**call["function"], "arguments": ""}}]
    parts += [{"index": call["index"], "function": {"arguments": piece}} for piece in (text[:5], text[5:])]
    return [{"content": None, "tool_calls": [part]} for part in parts]
