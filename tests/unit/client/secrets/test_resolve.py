"""`Secret`, `Env` and `client.secrets.resolve`. No node takes part."""

from __future__ import annotations

import copy
import pickle
import threading
import traceback

import pytest

import tallystick
from tallystick import Denied, Invalid, NotFound, Reason, Secret, Unavailable, ops
from tallystick.secrets import Env, SecretSource
from tallystick.secrets.limits import REFERENCES
from tests.cluster.harness.planted import new_secret

VALUE = new_secret()
KEY = {"$secret": "env:CRM_KEY"}
NO_NODE = "127.0.0.1:1"


class Counted(SecretSource):
    scheme = "own"
    cache_s = 60.0

    def __init__(self):
        self.asked = []
        self.released = threading.Event()

    def allows(self, name):
        return True

    def fetch(self, name, timeout_s):
        self.asked.append(name)
        if name == "fails":
            raise RuntimeError(VALUE)
        if name == "hangs":
            self.released.wait(60)
        return f"{VALUE}-{len(self.asked)}"


@pytest.fixture
def source():
    made = Counted()
    yield made
    made.released.set()


@pytest.fixture
async def client(monkeypatch, source):
    for name in ("CRM_KEY", "OTHER_KEY", "TALLYSTICK_PASSWORD"):
        monkeypatch.setenv(name, VALUE)
    async with tallystick.connect(NO_NODE, secrets=[Env("CRM_*", "*_PASSWORD"), source]) as made:
        yield made


async def test_a_secret_shows_and_stores_only_its_reference(client):
    secret = await client.secrets.resolve(KEY)
    assert secret.reveal() == copy.deepcopy([secret])[0].reveal() == VALUE
    assert {repr(secret), str(secret), f"{secret}", f"{secret:>5}"} == {"Secret('env:CRM_KEY')"}
    assert pickle.loads(pickle.dumps(secret)) == ops.set("/key", secret).value == KEY  # noqa: S301
    assert VALUE not in repr([getattr(secret, name) for name in Secret.__slots__])


async def test_all_references_in_a_value_are_resolved(client):
    value = {"keys": [KEY], "header": "Bearer {{secret:env:CRM_KEY}}", "plain": "env:CRM_KEY"}
    resolved = await client.secrets.resolve(value)
    assert (resolved["keys"][0].reveal(), resolved["header"].reveal()) == (VALUE, f"Bearer {VALUE}")
    assert resolved["plain"] == "env:CRM_KEY"
    assert ops.replace(resolved).value == value


def test_the_blocking_client_resolves(monkeypatch):
    monkeypatch.setenv("CRM_KEY", VALUE)
    with tallystick.sync.connect(NO_NODE, secrets=[Env("CRM_KEY")]) as client:
        assert client.secrets.resolve(KEY).reveal() == VALUE
        assert client.secrets.redact(VALUE) == "{{secret:env:CRM_KEY}}"


@pytest.mark.parametrize(
    "reference",
    [
        "env:OTHER_KEY",
        "env:crm_key",
        "env:CRM_KEY\n",
        "env:CRM_KEY#a",
        "env:TALLYSTICK_PASSWORD",
        "aws:CRM_KEY",
        "",
        VALUE,
    ],
    ids=range(8),
)
async def test_no_source_is_asked_unless_all_references_are_allowed(client, source, reference):
    with pytest.raises(Denied) as raised:
        await client.secrets.resolve([{"$secret": "own:a"}, {"$secret": reference}])
    assert (raised.value.reason, source.asked) == (Reason.SECRET_NOT_ALLOWED, [])
    assert VALUE not in str(raised.value)


async def test_a_client_without_sources_resolves_and_redacts_nothing(monkeypatch):
    monkeypatch.setenv("CRM_KEY", VALUE)
    async with tallystick.connect(NO_NODE) as client:
        assert client._calls.guard is None
        with pytest.raises(Denied):
            await client.secrets.resolve(KEY)


async def test_a_value_is_cached_and_a_rotated_one_stays_redacted(client, source, monkeypatch):
    own = {"$secret": "own:a"}
    first, _ = await client.secrets.resolve([own, own])
    assert await client.secrets.resolve(own) == first
    second = await client.secrets.resolve(first, refresh=True)
    later_s = client.runtime.clock() + 61
    monkeypatch.setattr(client.secrets._fetcher, "_clock", lambda: later_s)
    values = [each.reveal() for each in (first, second, await client.secrets.resolve(own))]
    assert values == [f"{VALUE}-{number}" for number in (1, 2, 3)]
    assert await client.secrets.redact(values) == ["{{secret:own:a}}"] * 3


@pytest.mark.parametrize(
    ("reference", "error", "timeout_s"),
    [("own:fails", Unavailable, 30), ("own:hangs", Unavailable, 0.1), ("env:CRM_NONE", NotFound, 30)],
)
async def test_a_failure_names_the_reference_and_shows_no_value(client, reference, error, timeout_s):
    with pytest.raises(error, match=reference) as raised:
        await client.secrets.resolve([{"$secret": reference}, KEY], timeout_s=timeout_s)
    assert VALUE not in "".join(traceback.TracebackException.from_exception(raised.value, capture_locals=True).format())


async def test_a_value_has_a_limited_number_of_references(client, source):
    with pytest.raises(Invalid, match="limit"):
        await client.secrets.resolve([{"$secret": f"own:{number}"} for number in range(REFERENCES + 1)])
    assert source.asked == []


@pytest.mark.parametrize("options", [{"secrets": [VALUE]}, {"secrets": Env("A")}, {"store_key": VALUE}], ids=range(3))
def test_a_wrong_argument_is_refused_and_not_shown(options):
    with pytest.raises(Invalid) as raised:
        tallystick.connect(NO_NODE, **options)
    assert VALUE not in str(raised.value)
