"""Only the browser that opened the link reaches the console, and only from the console's own pages."""

import contextlib
import http.client
import http.server
import re
import threading

import pytest
from nicegui import __version__ as nicegui_version
from playwright.sync_api import expect

from tests.console.harness import DEADLINE_S

SOCKET = "/_nicegui_ws/socket.io/?EIO=4&transport=websocket"
POLLING = "/_nicegui_ws/socket.io/?EIO=4&transport=polling"
PLACES = ("/", "/agent?name=planner", f"/_nicegui/{nicegui_version}/static/nicegui.js", POLLING, SOCKET)
UPGRADE = {
    "Connection": "Upgrade",
    "Upgrade": "websocket",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": "dGhlIHNhbXBsZSBub25jZQ==",
}


def ask(console, path, headers=None, method="GET"):
    """Return the response, with its `text`. A header with the value None is left out."""
    headers = (UPGRADE if path.endswith(SOCKET) else {}) | (headers or {})
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", console.port, timeout=DEADLINE_S)) as connection:
        connection.request(method, path, headers={name: value for name, value in headers.items() if value is not None})
        response = connection.getresponse()
        response.text = response.read().decode()
        return response


@pytest.fixture(scope="module")
def signed_in(console):
    """The prefix, and the headers of the console's own page."""
    response = ask(console, f"/?token={console.token}")
    cookie = response.getheader("Set-Cookie").partition(";")[0]
    return re.search(r'url=(/[^"]+)/"', response.text)[1], {"Cookie": cookie, "Origin": console.origin}


@pytest.mark.parametrize("place", PLACES)
def test_each_kind_of_request_needs_cookie_host_and_origin(console, signed_in, place):
    prefix, own = signed_in
    wrong = (
        {"Cookie": None},
        {"Cookie": own["Cookie"][:-1]},
        {"Cookie": f"tallystick_console={console.token}"},
        {"Cookie": "tallystick_console=ä"},
        {"Host": f"rebound.example:{console.port}"},
        {"Host": f"rebound.example:{console.port}", "Origin": f"http://rebound.example:{console.port}"},
        {"Host": f"localhost:{console.port}"},
        {"Origin": f"http://127.0.0.1:{console.port + 1}"},
        {"Origin": "null"},
        {"Origin": None, "Sec-Fetch-Site": "same-site"},
        {"Origin": None, "Sec-Fetch-Site": "cross-site"},
    )
    assert [ask(console, prefix + place, own | change).status for change in wrong] == [403] * len(wrong)
    assert ask(console, place, own).status == 403  # outside the prefix
    assert ask(console, prefix + place, own).status == (101 if place == SOCKET else 200)


def test_sockets_and_posts_without_an_origin_are_refused(console, signed_in):
    prefix, own = signed_in
    assert ask(console, prefix + SOCKET, own | {"Origin": None}).status == 403
    assert ask(console, prefix + POLLING, own | {"Origin": None}, "POST").status == 403


def test_only_the_token_gets_a_cookie_and_the_prefix(console, signed_in):
    prefix, _ = signed_in
    refused = [ask(console, path) for path in ("/", "/?token=", f"/?token={console.token[:-1]}", "/?token=%FF%C3%A4")]
    refused.append(ask(console, f"/?token={console.token}", {"Host": f"rebound.example:{console.port}"}))
    for response in refused:
        assert (response.status, response.getheader("Set-Cookie")) == (403, None)
        assert "Open the link" in response.text and prefix not in response.text
    attributes = ask(console, f"/?token={console.token}").getheader("Set-Cookie").split("; ")[1:]
    assert sorted(attributes) == ["HttpOnly", f"Path={prefix}/", "SameSite=strict"]


def test_responses_forbid_frames_referrers_and_other_origins(console, signed_in):
    prefix, own = signed_in
    for response in (ask(console, "/"), ask(console, f"/?token={console.token}"), ask(console, f"{prefix}/", own)):
        policy = dict(rule.split(" ", 1) for rule in response.getheader("Content-Security-Policy").split("; "))
        assert policy["default-src"] == policy["frame-ancestors"] == policy["form-action"] == "'none'"
        sources = {source for rule in policy.values() for source in rule.split() if not source.startswith("'")}
        assert sources == {"data:", f"ws://127.0.0.1:{console.port}"}
        assert response.getheader("Referrer-Policy") == "no-referrer"
        assert response.getheader("Cache-Control") == "no-store"
        assert console.token not in response.text
    assert "elsewhere" not in ask(console, f"{prefix}/", own | {"X-Forwarded-Prefix": "/elsewhere"}).text
    assert console.token not in console.errors() and prefix not in console.errors()


def test_only_files_of_libraries_may_be_cached(console, signed_in):
    prefix, own = signed_in
    html = ask(console, f"{prefix}/agent?name=planner&tab=log", own).text
    files = re.findall(r'rel="modulepreload" href="([^"]+)"', html)
    assert any("/esm/" in file for file in files)
    for file in files:
        response = ask(console, file, own)
        assert response.status == 200 and "javascript" in response.getheader("Content-Type"), file
        assert "max-age" in response.getheader("Cache-Control"), file
        assert ask(console, file).getheader("Cache-Control") == "no-store"  # a refusal
    for place in ("/agent?name=planner", POLLING, f"/_nicegui/{nicegui_version}/none", "/_nicegui/../agent"):
        assert ask(console, prefix + place, own).getheader("Cache-Control") == "no-store", place


@pytest.fixture
def neighbour():
    """Another server on 127.0.0.1. `requests` has the path and the headers of each request to it."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            server.requests.append(f"{self.path}\n{self.headers}")
            self.send_response(200)
            self.send_header("Content-Type", "text/html")
            self.end_headers()
            self.wfile.write(b"<title>neighbour</title>")

        def log_message(self, *_):
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.requests, server.origin = [], f"http://127.0.0.1:{server.server_port}"
        thread = threading.Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


def test_a_browser_keeps_the_console_and_another_port_apart(browser, console, neighbour):
    with browser.new_context() as context:
        page = context.new_page()
        page.goto(console.link)
        expect(page.get_by_role("heading", name="Nodes")).to_be_visible()
        address = page.url
        assert console.token not in address
        assert page.evaluate("[history.length, document.referrer, document.cookie]") == [2, "", ""]  # after about:blank

        reach = "address => fetch(address, {mode: 'no-cors', credentials: 'include'}).then(() => true, () => false)"
        assert page.evaluate(reach, f"{neighbour.origin}/from-console") is False
        assert neighbour.requests == []

        page.evaluate("address => { location = address }", neighbour.origin)
        expect(page).to_have_title("neighbour")
        assert not re.search(f"(?im)^cookie:|{console.origin}", "\n".join(neighbour.requests))

        # Even with the prefix, for which the browser sends the cookie.
        assert page.evaluate(reach, address) is False
        connect = """address => new Promise(done => Object.assign(new WebSocket(address),
            {onopen: () => done(true), onerror: () => done(false)}))"""
        assert page.evaluate(connect, address.replace("http", "ws", 1).rstrip("/") + SOCKET) is False
        frame = """address => new Promise(done => document.body.append(
            Object.assign(document.createElement('iframe'), {src: address, onload: () => done()})))"""
        page.evaluate(frame, console.link)
        assert [each.url for each in page.frames[1:]] == ["chrome-error://chromewebdata/"]
