"""A store in `agents/` of a temporary folder, with a worker and the HTTP API, and the packages for Node.js."""

import asyncio
import json
import subprocess
import threading

import pytest

import tallystick
from tests.support.http_api import HttpCommand, echo, greet

SECRET = "0123456789abcdef"
PACKAGES = {
    "@grpc/grpc-js": "1.14.7",
    "@grpc/proto-loader": "0.8.1",
    "openapi-fetch": "0.17.0",
    "openapi-typescript": "7.13.0",
    "typescript": "5.9.3",
}


def run(*command, cwd):
    done = subprocess.run(list(map(str, command)), cwd=cwd, capture_output=True, text=True, timeout=400, check=False)
    assert done.returncode == 0, done.stdout[-20_000:] + done.stderr[-5000:]
    return done.stdout


@pytest.fixture(scope="session")
def place(tmp_path_factory):
    folder, stop = tmp_path_factory.mktemp("http"), threading.Event()
    (folder / "secret").write_text(SECRET)

    async def work():
        async with tallystick.connect(folder / "agents", timeout_s=60) as client, client.worker(greet, echo, grace_s=1):
            await asyncio.to_thread(stop.wait)

    working = threading.Thread(target=lambda: asyncio.run(work()))
    working.start()
    yield folder
    stop.set()
    working.join()


@pytest.fixture(scope="session")
def server(place):
    with HttpCommand(place / "agents", "--secret-file", place / "secret", secret=SECRET) as running:
        yield running


@pytest.fixture(scope="session")
def node_packages(place):
    (place / "package.json").write_text(json.dumps({"type": "module", "dependencies": PACKAGES}))
    run("npm", "install", "--no-audit", "--no-fund", "--ignore-scripts", cwd=place)
