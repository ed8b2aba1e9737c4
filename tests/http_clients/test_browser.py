"""`EventSource` in Chromium, with the script of the manual and with the page of the chat example."""

import os
import socket

import pytest
from playwright.sync_api import expect

import tallystick.sync
from tests.cluster.harness.docs import HTTP_PAGE, blocks
from tests.console.harness import chromium
from tests.support.example_workers import Programs
from tests.support.http_api import HttpCommand

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("browser")]


@pytest.fixture(scope="module")
def browser():
    with chromium() as running:
        yield running


def test_a_page_gets_each_event_once_while_the_server_restarts(browser, place):
    (block,) = [block for block in blocks(HTTP_PAGE) if block.file == "follow.js"]
    script = block.text.replace("chat%2Fann", "browser")
    secret, page = (place / "secret").read_text(), browser.new_page()
    options = (place / "agents", "--secret-file", place / "secret")
    with tallystick.sync.connect(place / "agents", timeout_s=60) as client:
        agent = client.agent("browser")
        agent.start("echo", id="1")
        with HttpCommand(*options, secret=secret) as first:
            page.route(f"{first.url}/", lambda route: route.fulfill(body="<!doctype html>", content_type="text/html"))
            page.goto(f"{first.url}/")
            page.evaluate(f"async (token) => {{ {script} }}", secret)
            agent.send("<b>one</b>")
            expect(page.locator("body")).to_have_text("<b>one</b>")
        agent.send(" two")
        with HttpCommand(*options, "--port", first.url.rpartition(":")[2], secret=secret):
            agent.send(" three")
            expect(page.locator("body")).to_have_text("<b>one</b> two three")
        agent.send("stop")


def test_the_chat_page_streams_asks_and_stops(browser, tmp_path):
    with Programs(tmp_path, str(tmp_path / "chats"), "default") as programs:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            fd, port = listener.fileno(), listener.getsockname()[1]
            programs.start("uvicorn", "examples.chat.app:app", "--fd", str(fd), pass_fds=[fd])
        page = browser.new_page(viewport={"width": 700, "height": 600})
        page.goto(f"http://127.0.0.1:{port}/", timeout=60_000)

        def say(text):
            page.get_by_label("Message").fill(text)
            page.get_by_role("button", name="Send").click()

        say("<i>Please</i> refund 17.")
        page.get_by_role("button", name="Yes").click()
        expect(page.locator(".assistant").last).to_have_text("Order 17 is refunded.")
        expect(page.locator(".user")).to_have_text("<i>Please</i> refund 17.")

        say("Refund 18.")
        expect(page.locator("#questions")).to_contain_text("Refund order 18?")
        if folder := os.environ.get("SCREENSHOTS"):
            page.screenshot(path=f"{folder}/chat.png")
        page.reload()
        page.get_by_role("button", name="Stop").click()
        expect(page.locator("#questions")).to_be_empty()
        expect(page.get_by_role("button", name="Stop")).to_be_disabled()
        assert page.locator("#problem").text_content() == ""
