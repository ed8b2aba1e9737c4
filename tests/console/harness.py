"""A console process, and a browser that reaches only 127.0.0.1."""

from __future__ import annotations

import contextlib
import os
import re
import select
import shutil
import signal
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from playwright.sync_api import expect, sync_playwright

from tallystick.testing import SimCluster

DEADLINE_S = 60
COMMAND = (sys.executable, "-m", "tallystick_node.cli", "console")
HOSTILE = "<img src=x onerror=\"console.error('ran')\"> {{ 6 * 7 }} ${1} `</script> '\\ \u202egnp.exe \x1b[31m"
"""Text that must be shown as it is."""
HOSTILE_SHOWN = HOSTILE.replace("\u202e", "\\u202e").replace("\x1b", "\\x1b")

_CHROMIUM_FLAGS = (
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--disable-quic",
    "--no-first-run",
    "--host-resolver-rules=MAP localhost 127.0.0.1 , MAP * ~NOTFOUND , EXCLUDE 127.0.0.1",
)


def on_thread(function):
    """Call a function that runs an event loop. Playwright's loop occupies the main thread."""
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function).result()


def simulate(scenario):
    """Run `async def scenario(cluster)` with one simulated node, in virtual time."""

    def run():
        with SimCluster(nodes=1, seed=1) as cluster:
            cluster.run(scenario)

    on_thread(run)


class Console:
    """A running `tallystick console`, for `with`. `link` has the token; `origin` is `http://127.0.0.1:<port>`."""

    def __init__(self, endpoints, *options, env=None, open_browser=False, command=COMMAND):
        self._errors = tempfile.TemporaryFile("a+")  # noqa: SIM115
        inherited = {
            name: value for name, value in os.environ.items() if not name.startswith(("TALLYSTICK_", "PYTEST_"))
        }
        self.process = subprocess.Popen(
            [*command, "-e", str(endpoints), *(() if open_browser else ("--no-open",)), *map(str, options)],
            stdout=subprocess.PIPE,
            stderr=self._errors,
            text=True,
            env=inherited | (env or {}),
        )

    def __enter__(self):
        is_ready = select.select([self.process.stdout], [], [], DEADLINE_S)[0]
        found = re.search(
            r"(http://127\.0\.0\.1:(\d+))/\?token=(\S+)", self.process.stdout.readline() if is_ready else ""
        )
        if found is None:
            errors = self.errors()
            self.__exit__()
            raise AssertionError(f"the console printed no link:\n{errors}")
        self.link, self.origin, self.port, self.token = found[0], found[1], int(found[2]), found[3]
        return self

    def __exit__(self, *_):
        try:
            self.stop()
        finally:
            self.process.kill()
            self.process.wait()
            self.process.stdout.close()
            self._errors.close()

    def stop(self, number=signal.SIGINT):
        """Send a signal, and return the exit code."""
        self.process.send_signal(number)
        return self.process.wait(DEADLINE_S)

    def errors(self):
        """Return all that it wrote to stderr."""
        self._errors.seek(0)
        return self._errors.read()


@contextlib.contextmanager
def chromium():
    """Start the Chromium of the PATH, headless."""
    program = shutil.which("chromium") or shutil.which("chromium-browser")
    assert program, "the tests of the console need `chromium` on the PATH"
    expect.set_options(timeout=DEADLINE_S * 1000 / 2)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=program, args=_CHROMIUM_FLAGS)
        try:
            yield browser
        finally:
            browser.close()


class Tab:
    """A signed-in browser tab. `page` is Playwright's; `problems` has script errors and requests to other origins."""

    def __init__(self, browser, console, **options):
        self.console, self.problems = console, []
        self.context = browser.new_context(viewport={"width": 1400, "height": 900}, reduced_motion="reduce", **options)
        self.context.set_default_timeout(DEADLINE_S * 1000)
        signed_in = self.context.request.get(console.link)  # shares its cookies with the pages
        self.base = console.origin + re.search(r'url=(/[^"]+)/"', signed_in.text())[1]
        self.page = self.context.new_page()
        self.page.on("console", lambda message: message.type == "error" and self.problems.append(message.text))
        self.page.on("pageerror", lambda error: self.problems.append(str(error)))
        self.page.on("request", self._check_origin)

    def __enter__(self):
        return self

    def __exit__(self, kind, *_):
        problems = list(self.problems)
        self.context.close()
        assert kind is not None or problems == []

    def _check_origin(self, request):
        if not request.url.startswith((f"{self.console.origin}/", "data:", f"blob:{self.console.origin}/")):
            self.problems.append(f"request to {request.url}")

    def open(self, path):
        """Show an address of `paths.py`, and return the page. Only the first call loads the scripts."""
        if self.page.url.startswith(self.base):
            self.page.evaluate("document.querySelector('.ts-page')?.setAttribute('data-left', '')")
            self.page.evaluate("emitEvent('sub_pages_open', '/none')")  # so that the same address is drawn again
            self.page.evaluate("path => emitEvent('sub_pages_navigate', path)", path)
        else:
            self.page.goto(self.base + path)
        self.page.wait_for_function("window.did_handshake && document.querySelector('.ts-page:not([data-left])')")
        return self.page

    def screenshots(self, name):
        """Check that the page fits 400 and 1,400 pixels. With `SCREENSHOTS=<folder>`, save both, light and dark."""
        folder = os.environ.get("SCREENSHOTS")
        for width in (400, 1400):
            self.page.set_viewport_size({"width": width, "height": 900})
            for scheme in ("dark", "light") if folder else ():
                self.page.emulate_media(color_scheme=scheme)
                self.page.wait_for_timeout(500)  # charts and transitions
                self.page.screenshot(path=Path(folder, f"{name}-{width}-{scheme}.png"), full_page=True)
            self.page.wait_for_function("document.documentElement.scrollWidth <= innerWidth", timeout=10_000)
