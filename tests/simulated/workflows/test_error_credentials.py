"""The keys and passwords that an error quotes stay out of the store, and a replay sees the error as the code did."""

from dataclasses import dataclass
from types import SimpleNamespace

import pytest

import tallystick
from tallystick._model.json import dumps
from tallystick.runs.errors.stored_errors import rebuilt_error, stored_error
from tallystick.secrets import Env
from tests.simulated.workflows.harness import happened, note, simulated

KEY = "open-sesame-1234"
URL = f"https://maps.test/find?key={KEY}"


@dataclass(frozen=True)
class FrozenError(Exception):
    url: str


class ServiceError(Exception): ...


class RequestError(Exception):
    def __init__(self):
        self.request = SimpleNamespace(url=URL, method="GET")

    def __str__(self):
        return f"403 for {self.request.url}"


def changed(error, **fields):
    for name, value in fields.items():
        setattr(error, name, value)
    return error


ERRORS = {
    "message": lambda: OSError(f"403 for url: {URL}"),
    "file name": lambda: OSError(13, "Denied", f"postgres://app:{KEY}@db/shop"),
    "quoted": lambda: ValueError(f"password='{KEY}', port=1"),
    "dict": lambda: ValueError({"api_key": KEY, "token": None}),
    "bytes": lambda: ValueError(f"Bearer {KEY}".encode()),
    "object": lambda: ServiceError(SimpleNamespace(url=URL)),
    "attribute": lambda: changed(ValueError(), body={"tried": [URL]}),
    "note": lambda: changed(ValueError(), __notes__=[URL]),
    "cause": lambda: changed(ValueError(), __cause__=OSError(URL)),
    "inner error": lambda: ConnectionError(OSError(URL)),
    "group": lambda: ExceptionGroup("all failed", [OSError(URL)]),
    "frozen": lambda: FrozenError(URL),
    "own text": RequestError,
}


@pytest.mark.parametrize("kind", ERRORS)
def test_a_stored_error_has_no_credentials_and_reads_like_the_raised_one(kind):
    error = ERRORS[kind]()
    stored = stored_error(error)
    assert KEY.encode() not in dumps(stored)
    assert str(rebuilt_error(stored)) == str(error)


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        (f"AWS_SECRET_ACCESS_KEY={KEY} SECRET_KEY={KEY}", "AWS_SECRET_ACCESS_KEY=*** SECRET_KEY=***"),
        (f'{{"privateKey": "{KEY}"}}', '{"privateKey": ***}'),
        ("Authorization: Basic YXBwOm9wZW4tc2VzYW1l", "Authorization: Basic ***"),
        ("The Basic subscription has no export", None),
        ("Use Basic Authentication.", None),
        ("No row has primary_key=7", None),
    ],
)
def test_credentials_are_hidden_and_other_words_stay(text, shown):
    error = ValueError(text)
    assert str(rebuilt_error(stored_error(error))) == str(error) == (shown or text)


def test_a_replay_gets_no_changed_field_of_an_object_in_the_error():
    request = rebuilt_error(stored_error(RequestError())).request
    assert request.method == "GET"
    with pytest.raises(tallystick.Invalid):
        _ = request.url


@tallystick.step(attempts=1)
async def find():
    raise OSError(f"403 for url: {URL}")


@tallystick.workflow
async def report(agent):
    try:
        await find()
    except OSError as error:
        await note(str(error))
        await agent.sleep(60)
        raise


@simulated()
async def test_a_step_that_gets_the_text_of_an_error_is_not_repeated(cluster, client):
    with pytest.raises(OSError, match=r"key=\*\*\*"):
        await client.agent("a").run(report)
    assert happened == ["403 for url: https://maps.test/find?key=***"]


@simulated()
async def test_a_plain_run_stores_no_credentials(cluster, client):
    async def locate(agent):
        await find()

    agent = client.agent("a")
    with pytest.raises(OSError, match="403"):
        await agent.run(locate)
    stored = repr([each async for each in agent.log()])
    assert "key=***" in stored
    assert KEY not in stored


@simulated()
async def test_no_part_of_a_resolved_secret_with_spaces_is_stored(cluster, client, monkeypatch):
    monkeypatch.setenv("DB_PASSWORD", "correct horse battery")
    async with cluster.connect(secrets=[Env("DB_*")]) as own:
        await own.secrets.resolve({"$secret": "env:DB_PASSWORD"})
        assert b"horse" not in dumps(stored_error(OSError("password=correct horse battery"), own._calls.guard))
