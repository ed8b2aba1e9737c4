"""Chromium and nginx, with the script and the configuration of the manual, and with the pages of the examples."""

import os
import shutil
import socket
from functools import partial

import httpx2
import pytest
from playwright.sync_api import expect

import tallystick.sync
from tallystick.http.limits import BODY_BYTES
from tallystick.testing.ports import FreeAddresses
from tests.cluster.harness.docs import HTTP_PAGE, ROOT, blocks
from tests.console.harness import chromium
from tests.http_clients.conftest import run
from tests.http_clients.nginx import nginx
from tests.support.example_workers import ModelServer, Programs
from tests.support.http_api import HttpCommand
from tests.wait import until_sync

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("browser")]

WITH_COOKIE = """async ([api, token]) => {
  const headers = { Authorization: `Bearer ${token}` };
  await fetch(`${api}/v1/session`, { method: "POST", credentials: "include", headers });
  const events = new EventSource(`${api}/v1/events`, { withCredentials: true });
  return new Promise((done) => (events.onopen = events.onerror = ({ type }) => (events.close(), done(type))));
}"""


@pytest.fixture(scope="module")
def browser():
    with chromium() as running:
        yield running


def test_a_page_of_another_site_gets_each_event_once_while_nginx_answers_with_502(browser, place, tmp_path):
    (block,) = [block for block in blocks(HTTP_PAGE) if block.file == "follow.js"]
    secret, page, addresses = (place / "secret").read_text(), browser.new_page(), FreeAddresses()
    proxy_port, port = (next(addresses).partition(":")[2] for _ in range(2))
    with tallystick.sync.connect(place / "agents", timeout_s=60) as client, nginx(tmp_path, proxy_port, port) as proxy:
        origin = proxy.replace("127.0.0.1", "localhost")
        options = (place / "agents", "--secret-file", place / "secret", "--port", port, "--allow-origin", origin)
        options += ("--allow-host", proxy.removeprefix("http://"))
        script = block.text.replace("/v1/agents/chat", f"{proxy}/v1/agents/browser")
        script = script.replace(
            "{ Authorization", '{ traceparent: "1", baggage: "a=1", "Cache-Control": "no-cache", Authorization'
        )
        agent = client.agent("browser/ann")
        agent.start("echo", id="1")
        page.goto(f"{origin}/blank")
        with HttpCommand(*options, secret=secret) as first:
            assert page.evaluate(WITH_COOKIE, [first.url, secret]) == "open"
            page.evaluate(f"(token) => {{ window.following = (async () => {{ {script} }})() }}", secret)
            agent.send("<b>one</b>")
            expect(page.locator("body")).to_have_text("<b>one</b>")
        agent.send(" two: 2")
        until_sync(lambda: '" 502 ' in (tmp_path / "access.log").read_text(), "nginx answers with 502")
        with HttpCommand(*options, secret=secret):
            agent.send(" three")
            expect(page.locator("body")).to_have_text("<b>one</b> two: 2 three")
            agent.send("stop")
            page.evaluate("following")

            with httpx2.Client(base_url=proxy, trust_env=False, timeout=60) as http:
                assert http.get("/healthz").status_code == 200
                http.headers.update(
                    {"Authorization": f"Bearer {secret}", "Origin": proxy, "Content-Type": "application/json"}
                )
                large = '{"kind": "note"}'.ljust(BODY_BYTES)
                assert http.post("/v1/agents/browser%2Fbob/log", content=large).status_code == 200
                assert "a proxy has decoded" in http.get("/decoding/v1/agents/browser%2Fbob/state").json()["advice"]


def test_the_script_of_the_manual_shows_text_in_the_order_of_emission(browser):
    (block,) = [block for block in blocks(HTTP_PAGE) if block.file == "follow.js"]
    events = [("value", "", 1), ("value", "a", 0), ("reset", "a", 0), ("value", "a", 2), ("value", "", 3)]
    frames = [f'event: {kind}\ndata: {{"step": "{step}", "value": "{text}"}}\n\n' for kind, step, text in events]
    script = f"async (stream) => {{ const token = '', fetch = async () => new Response(stream); {block.text} }}"
    with browser.new_page() as page:
        page.evaluate(script, "".join(frames) + "event: end\ndata: {}\n\n")
        expect(page.locator("body")).to_have_text("123")


def serve(programs, *arguments):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        programs.start("uvicorn", *arguments, "--fd", str(listener.fileno()), pass_fds=[listener.fileno()])
        return listener.getsockname()[1]


def lose_response(route):
    route.fetch()
    route.fulfill(status=502)


def send(page, text):
    page.get_by_label("Message").fill(text)
    page.get_by_role("button", name="Send").click()
    expect(page.get_by_label("Message")).to_have_value("")


def test_the_chat_page_streams_asks_and_stops(browser, tmp_path):
    with (
        ModelServer() as model,
        tallystick.sync.connect(tmp_path / "chats", timeout_s=60) as staff,
        Programs(tmp_path, str(tmp_path / "chats"), "default", model) as programs,
        browser.new_page(viewport={"width": 700, "height": 800}) as page,
    ):
        port, say = serve(programs, "examples.chat.app:app"), partial(send, page)
        page.add_init_script("if (!location.search) setTimeout = setInterval = () => {}")  # The first chat can't poll.
        page.goto(f"http://127.0.0.1:{port}/", timeout=60_000)

        page.route("**/runs", lose_response, times=1)
        page.get_by_label("Message").fill("<i>Please</i> refund 17.")
        page.get_by_role("button", name="Send").click()
        expect(page.get_by_role("alert")).to_contain_text("502")
        say("<i>Please</i> refund 17.")
        assert len(list(staff.runs())) == 1
        page.get_by_role("button", name="Yes").click()
        until_sync(lambda: list(staff.questions(agent="order/17")), "the staff are asked")
        expect(page.locator(".waiting")).to_be_visible()
        staff.answer("refund-17", value=True)
        expect(page.locator(".assistant").last).to_have_text("Order 17 is refunded.")
        expect(page.locator(".user")).to_have_text("<i>Please</i> refund 17.")

        page.goto(f"http://127.0.0.1:{port}/?chat=2")
        staff.agent("chat/ann/2").append(tallystick.ops.set("/messages", None))  # The turn can't append to this.
        say("Hello")
        expect(page.locator(".failed")).to_contain_text('no reply to "Hello"')
        staff.agent("chat/ann/2").append(tallystick.ops.set("/messages", []))

        page.route("**/output*", lambda route: route.fulfill(status=502), times=1)
        with page.expect_response(lambda response: "/output" in response.url and response.ok):
            say("Refund 017.")
        page.get_by_role("button", name="Yes").click()
        expect(page.locator(".assistant").last).to_have_text("Order 17 was refunded before.")

        model.held.add("story")
        say("Tell a story.")
        expect(page.locator("#draft")).to_have_text("Here is")
        page.get_by_role("button", name="Stop").click()
        expect(page.locator(".assistant").last).to_have_text("Here is")

        say("Refund 18.")
        expect(page.locator("#questions")).to_contain_text("Refund order 18?")
        say("Anybody there?")
        staff.agent("chat/ann/2").start("turn", text="Hello?")
        page.reload()
        expect(page.locator(".queued")).to_have_text(["Anybody there?", "Hello?"])
        expect(page.locator("#questions")).to_contain_text("Refund order 18?")
        if folder := os.environ.get("SCREENSHOTS"):
            page.screenshot(path=f"{folder}/chat.png")
        page.get_by_role("button", name="Stop").click()
        expect(page.locator("#questions")).to_be_empty()
        expect(page.get_by_role("button", name="Stop")).to_be_disabled()
        assert page.locator("#problem").text_content() == ""
    assert programs.output.count("refunding order") == 1


@pytest.mark.long
def test_the_ai_sdk_streams_asks_fails_and_resumes(browser, tmp_path):
    example = tmp_path / "ai_sdk"
    shutil.copytree(ROOT / "examples/ai_sdk", example, ignore=shutil.ignore_patterns("node_modules", "dist"))
    run("npm", "install", "--no-audit", "--no-fund", "--ignore-scripts", "--prefer-offline", cwd=example)
    run("npm", "run", "build", cwd=example)
    with (
        ModelServer() as model,
        tallystick.sync.connect(tmp_path / "chats", timeout_s=60) as staff,
        Programs(tmp_path, str(tmp_path / "chats"), "default", model) as programs,
        browser.new_page(viewport={"width": 700, "height": 800}) as page,
    ):
        page.goto(f"http://127.0.0.1:{serve(programs, 'ai_sdk.app:app', '--app-dir', tmp_path)}/ai-sdk", timeout=60_000)
        replies = page.locator(".assistant")

        model.held.add("story")
        model.faults["story"] = 200  # The first attempt breaks off, so its text must not stay.
        send(page, "A story.")
        expect(replies).to_have_text(["Here is"])
        page.route("**/output*", lambda route: route.fulfill(status=502), times=2)
        page.reload()
        expect(replies).to_have_text(["Here is"])
        model.release()
        expect(replies).to_have_text(["Here is my answer to: A story."])
        assert model.count("story") == 2

        page.route("**/runs", lose_response, times=1)
        page.route("**/answer", lambda route: route.fulfill(status=502), times=1)
        send(page, "Refund 17.")
        expect(page.locator(".question")).to_contain_text("Refund order 17?")
        queued = staff.agent("chat/ann/1").start("turn", "Hello?")
        page.reload()
        page.get_by_role("button", name="Yes").click()
        queued.cancel()
        expect(page.locator(".tool")).to_contain_text("Confirmed.")
        until_sync(lambda: list(staff.questions(agent="order/17")), "the staff are asked")
        staff.answer("refund-17", value=True)
        expect(replies.last).to_have_text("Order 17 is refunded.")
        send(page, "Refund 18.")
        page.get_by_role("button", name="No").click()
        expect(replies.last).to_have_text("The refund was declined.")

        model.held.add("poem")
        send(page, "A poem.")
        expect(replies.last).to_have_text("Here is")
        page.get_by_role("button", name="Stop").click()

        send(page, f"Where is {2**70}?")  # No step takes such a number.
        expect(page.get_by_role("alert")).to_contain_text("there is no reply")
        if folder := os.environ.get("SCREENSHOTS"):
            page.screenshot(path=f"{folder}/ai_sdk.png")
        shown = page.locator(".user, .assistant").all_inner_texts()
        page.reload()
        expect(page.get_by_role("alert")).to_contain_text("there is no reply")
        expect(page.locator(".user, .assistant")).to_have_text(shown)
    assert programs.output.count("refunding order") == 1
