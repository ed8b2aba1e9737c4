"""`tallystick console`: its start, its end, and its messages."""

import signal
import socket
import subprocess
import sys
from pathlib import Path
from urllib.parse import unquote, urlsplit

import psutil
import pytest
from playwright.sync_api import expect

import tallystick.sync
from tallystick import ops
from tests.console.harness import COMMAND, DEADLINE_S, Console
from tests.wait import until_sync

WITHOUT_EXTRA = "import sys; sys.modules['nicegui'] = None; from tallystick_node.cli import main; main()"
ONE_TAB = "from tallystick_node.console import limits; limits.TABS = 1; from tallystick_node.cli import main; main()"
WITH_ONE_TAB = (sys.executable, "-c", ONE_TAB, "console")


def failure(*command):
    done = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert done.stdout == "" and "Traceback" not in done.stderr
    return done.returncode, done.stderr


def test_it_listens_on_the_loopback_address_alone(console):
    sockets = psutil.Process(console.process.pid).net_connections()
    assert [tuple(each.laddr) for each in sockets if each.status == "LISTEN"] == [("127.0.0.1", console.port)]


def test_a_port_in_use_is_named(console, endpoints):
    code, message = failure(*COMMAND, "-e", endpoints, "--no-open", "--port", str(console.port))
    assert code == 3 and f"port {console.port} of 127.0.0.1 is in use" in message


def test_a_missing_extra_is_named(endpoints):
    code, message = failure(sys.executable, "-c", WITHOUT_EXTRA, "console", "-e", endpoints, "--no-open")
    assert code == 1 and "pip install '.[console]'" in message


def test_a_missing_store_is_not_created(tmp_path):
    code, message = failure(*COMMAND, "-e", str(tmp_path / "typo"), "--no-open")
    assert code == 1 and "there is no store in" in message
    assert list(tmp_path.iterdir()) == []


@pytest.fixture
def recording_browser(tmp_path):
    """A program for `BROWSER`, and the file to which it writes its arguments."""
    program, arguments = tmp_path / "browser", tmp_path / "arguments"
    program.write_text(f'#!/bin/sh\necho "$@" > {arguments}.new && mv {arguments}.new {arguments}\n')
    program.chmod(0o700)
    return program, arguments


@pytest.mark.long
def test_a_second_console_opens_a_folder_in_the_same_browser_and_ends_cleanly(tab, tmp_path, recording_browser):
    program, arguments = recording_browser
    first = tab.open("/")
    with (
        tallystick.sync.connect(tmp_path / "agents", timeout_s=DEADLINE_S) as client,
        tab.context.new_page() as page,
    ):
        client.agent("in-folder").append(ops.set("/n", 1))
        with Console(tmp_path / "agents", "--read-only", env={"BROWSER": str(program)}, open_browser=True) as second:
            until_sync(arguments.exists)
            address = arguments.read_text().strip()
            file = Path(unquote(urlsplit(address).path))
            assert second.token not in address
            assert (file.stat().st_mode & 0o777, file.parent.stat().st_mode & 0o777) == (0o600, 0o700)

            page.goto(address)
            expect(page.get_by_role("link", name="in-folder")).to_be_visible()
            expect(page.get_by_role("region", name="Nodes")).to_contain_text("leader")
            expect(page.get_by_text("Read-only")).to_be_visible()
            assert first.reload().status == 200  # its cookie was not replaced

            assert second.stop(signal.SIGINT) == 0
            assert second.errors() == ""
            assert second.token not in second.process.stdout.read()  # after the line with the link
            assert not file.parent.exists()
            expect(page.get_by_text("Connection lost")).to_be_visible()
        with Console(tmp_path / "agents", "--port", second.port, command=WITH_ONE_TAB) as third:  # the port is free
            expect(page.get_by_text("Open the link that")).to_be_visible()  # the old tab and link are refused
            assert page.goto(second.link).status == 403
            page.goto(third.link)
            expect(page.get_by_role("link", name="in-folder")).to_be_visible()
            assert "serves 1 tabs at once" in page.request.get(page.url).text()
            assert third.stop(signal.SIGTERM) == 0


@pytest.mark.long
def test_without_nodes_it_says_so_and_goes_on():
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        with Console(f"127.0.0.1:{silent.getsockname()[1]}", "--timeout", 0.1) as console:
            until_sync(lambda: "tallystick dev" in console.errors())
            assert console.stop() == 0
