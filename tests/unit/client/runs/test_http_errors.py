"""Which errors of HTTP clients are tried again, and after how long. The SDKs are in `test_model_page.py`."""

import json
import socket
import time
import urllib.request
from bdb import BdbQuit
from email.utils import formatdate
from random import Random

import pytest

from tallystick import is_transient
from tallystick.runs.errors.http_errors import retry_after_s
from tallystick.runs.retry import RetryPolicy
from tests.support.model_server import RETRY_AFTER_S, model_server


async def with_httpx(url, body):
    import httpx2

    async with httpx2.AsyncClient(trust_env=False) as client:
        (await client.post(url, json=body)).raise_for_status()


async def with_requests(url, body):
    import requests

    with requests.Session() as session:
        session.trust_env = False
        session.post(url, json=body).raise_for_status()


async def with_aiohttp(url, body):
    import aiohttp

    async with aiohttp.request("POST", url, json=body, raise_for_status=True) as response:
        await response.read()


async def with_urllib(url, body):
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, json.dumps(body).encode()) as got:
            got.read()
    except urllib.error.HTTPError as error:
        error.close()
        raise


@pytest.mark.slow
@pytest.mark.parametrize("post", [with_httpx, with_requests, with_aiohttp, with_urllib])
async def test_the_errors_of_real_clients(post):
    async def verdict(url, prompt):
        try:
            await post(url, {"messages": [{"content": prompt}], "stream": True})
        except Exception as error:  # noqa: BLE001 - each client has its own classes
            return is_transient(error), retry_after_s(error)

    with model_server() as server, socket.socket() as unserved:
        unserved.bind(("127.0.0.1", 0))
        assert await verdict(f"http://127.0.0.1:{unserved.getsockname()[1]}", "") == (True, 0)
        assert await verdict(server.url, "429") == (True, RETRY_AFTER_S)
        for prompt in ("408", "500", "529", "cut"):
            assert await verdict(server.url, prompt) == (True, 0), prompt
        for prompt in ("400", "401", "404", "501"):
            assert await verdict(server.url, prompt) == (False, 0), prompt


def busy(headers):
    error = RuntimeError()
    error.status_code, error.headers = 429, headers
    return error


@pytest.mark.parametrize(
    ("headers", "pause_s"),
    [
        ({"Retry-After": "20"}, 20),
        ({"retry-after": "3", "retry-after-ms": "2500"}, 2.5),
        ({"Retry-After": "86400"}, 3600),
        *(({"Retry-After": value}, 1) for value in ("0", "-5", "nan", "inf", "soon", "", None, formatdate(0))),
        (None, 1),
    ],
)
def test_a_pause_is_the_longer_of_the_backoff_and_the_header(headers, pause_s):
    assert RetryPolicy(backoff=lambda _: 1).pause_s(busy(headers), 1, Random(0)) == pause_s


def test_the_header_may_be_a_date():
    assert 500 < retry_after_s(busy({"Retry-After": formatdate(time.time() + 600, usegmt=True)})) <= 600


def test_the_seconds_from_retry_on_replace_the_header():
    assert RetryPolicy(retry_on=lambda _: 2).pause_s(busy({"Retry-After": "20"}), 1, Random(0)) == 2


def test_an_error_counts_as_its_cause():
    error = ValueError()
    error.__cause__ = error
    assert not is_transient(error)
    error.__cause__ = busy({"Retry-After": "20"})
    assert (is_transient(error), retry_after_s(error)) == (True, 20)


@pytest.mark.parametrize(("code", "is_retried"), [("rate_limit_exceeded", True), ("invalid_prompt", False)])
def test_an_error_in_a_stream_may_be_known_by_its_code(code, is_retried):
    error = ValueError()
    error.body = {"type": "error", "code": code}
    assert is_transient(error) is is_retried


def test_quitting_the_debugger_is_never_retried():
    assert RetryPolicy(retry_on=Exception).pause_s(BdbQuit(), 1, Random(0)) is None


def test_a_group_of_errors_asks_for_the_longest_pause():
    errors = [ConnectionError() for _ in range(3)]
    errors[0].headers, errors[1].headers = {"Retry-After": "2"}, {"Retry-After": "5"}
    assert retry_after_s(ExceptionGroup("all models have failed", errors)) == 5


def error_of(kind="Error", **fields):
    error = type(kind, (Exception,), {})()
    vars(error).update(fields)
    return error


def caused(error, cause):
    error.__cause__ = cause
    return error


NO_CREDIT = {"status_code": 429, "body": {"type": "insufficient_quota"}}


@pytest.mark.parametrize(
    ("error", "wanted"),
    [
        (error_of(**NO_CREDIT), False),
        (caused(error_of(is_retryable=True), error_of(**NO_CREDIT)), False),
        (error_of("ModelQuotaExceededError", status_code=429), False),
        (error_of(status_code=500, headers={"X-Should-Retry": "false"}), False),
        (caused(error_of(status_code=409), error_of(headers={"x-should-retry": "true"})), True),
        (error_of(is_retryable=True), True),
        (error_of(is_retryable=False, status_code=500), False),
        (error_of("ModelRequestTimeout"), True),
    ],
)
def test_what_a_provider_or_framework_says_comes_before_the_status(error, wanted):
    assert is_transient(error) is wanted


@pytest.mark.parametrize(
    "fields", [{"retry_after": 12.0}, {"details": {"error": {"details": [{"reason": ""}, {"retryDelay": "12s"}]}}}]
)
def test_a_pause_can_be_in_the_error_itself(fields):
    assert retry_after_s(error_of(status_code=429, **fields)) == 12
