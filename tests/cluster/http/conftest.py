"""One store in a folder for each file of tests, and the API mounted in an application."""

import uuid

import pytest
from fastapi import FastAPI

import tallystick
import tallystick.http
import tallystick.sync
from tests.support.http_api import http_client, served


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    path = tmp_path_factory.mktemp("http") / "store"
    with tallystick.sync.connect(path, timeout_s=60) as keeping:  # It keeps the node running between the tests.
        list(keeping.agents())
        yield path


@pytest.fixture
async def client(folder):
    async with tallystick.connect(folder, namespace=uuid.uuid4().hex, timeout_s=60) as made:
        yield made


@pytest.fixture
def rules():
    """A list whose last item decides each request."""
    return [lambda request, need: True]


@pytest.fixture
async def http(client, rules):
    host = FastAPI()
    host.mount("/store", tallystick.http.create_app(client, allow=lambda request, need: rules[-1](request, need)))
    async with served(host) as url, http_client(f"{url}/store/v1/") as made:
        yield made
