"""Times until the console's pages are painted with their content. Needs the extra `console` and Playwright."""

from __future__ import annotations

import contextlib
import importlib
import json
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final

import psutil

from tests.benchmarks.console_store import LONG, NAMESPACE

_IDLE_PERCENT: Final = 15
_IDLE_DEADLINE_S: Final = 5.0

_CONTENT: Final = {
    "overview": (
        ("[aria-label='Agents'] td a", ""),
        ("[aria-label='Agents']:not(:has(> .ts-muted:not(.hidden))) .ts-count", ""),  # no "Still counting"
        ("[aria-label='Open questions'] .ts-question", "Close ticket"),
        ("[aria-label='Nodes'] td", "leader"),
    ),
    "agent": (
        ("[aria-label='Status'] .ts-tag", ""),
        ("[aria-label='Run'] .ts-text", ""),
        ("[aria-label='State'] .ts-value", "row-0"),
    ),
}
"""For each page, selectors and texts of the elements that must all be visible."""

# The page reports the time itself, since polling from outside would take the CPU from it. A task that is queued in
# an animation frame runs after that frame is painted.
_REPORT_WHEN_SHOWN: Final = """pages => Object.entries(pages).forEach(([name, content]) => {
  const has = test => content.every(([selector, text]) =>
    [...document.querySelectorAll(selector)].some(each => each.textContent.includes(text) && test(each)));
  const observer = new MutationObserver(() => {
    if (!has(() => true) || !has(each => each.checkVisibility())) return;
    observer.disconnect();
    requestAnimationFrame(() => scheduler.postTask(
      () => console.info(`shown ${name} ${Date.now()}`), {priority: 'user-blocking'}));
  });
  observer.observe(document, {subtree: true, childList: true, attributes: true, characterData: true});
})"""


def page_times_ms(folder: Path, repeats: int) -> dict[str, list[float]]:
    """Return the times of each case. Each first load has a new console and an empty browser cache.

    The first console of a folder starts a node, which ends with the last one.
    """
    harness: Any = importlib.import_module("tests.console.harness")

    @contextlib.contextmanager
    def new_tab() -> Iterator[Any]:
        with harness.Console(folder, "-n", NAMESPACE) as console, harness.Tab(browser, console) as tab:
            tab.page.add_init_script(f"({_REPORT_WHEN_SHOWN})({json.dumps(_CONTENT)})")
            yield tab

    rounds = []
    with harness.chromium() as browser:
        for _ in range(repeats):
            with new_tab() as tab:
                times_ms = _overview(tab)
            with new_tab() as tab:
                times_ms["agent page, first load, new node"] = _first_agent_ms(tab)
                tab.page.goto("about:blank")
                with new_tab() as second:
                    rounds.append(times_ms | _agent(second))
    return {case: [each[case] for each in rounds] for case in sorted(rounds[0])}


def _overview(tab: Any) -> dict[str, float]:
    """Open the printed link, reload, and go to the agent's page, whose chart the browser has not loaded yet."""
    page = tab.page
    times_ms = {
        "overview page, first load, new node": _shown_ms(page, "overview", partial(_go, page, tab.console.link)),
        "overview page, reload": _reload_ms(page, "overview"),
    }
    page.get_by_label("Agent name begins with").fill(LONG)
    return times_ms | {"agent page, click, new node": _click_ms(page, "agent", LONG)}


def _agent(tab: Any) -> dict[str, float]:
    page = tab.page
    return {
        "agent page, first load": _first_agent_ms(tab),
        "agent page, reload": _reload_ms(page, "agent"),
        "overview page, click": _click_ms(page, "overview", "Tallystick"),
    }


def _first_agent_ms(tab: Any) -> float:
    return _shown_ms(tab.page, "agent", partial(_go, tab.page, f"{tab.base}/agent?name={LONG}"))


def _go(page: Any, address: str) -> None:
    page.goto(address, wait_until="commit")


def _reload_ms(page: Any, name: str) -> float:
    """Come from another page: that is slower than the button, after which the browser keeps its compiled scripts."""
    address = page.url
    page.goto("about:blank")
    return _shown_ms(page, name, partial(_go, page, address))


def _click_ms(page: Any, name: str, link: str) -> float:
    page.get_by_role("link", name=link, exact=True).hover()
    page.mouse.down()
    return _shown_ms(page, name, page.mouse.up)


def _shown_ms(page: Any, name: str, begin: Callable[[], object]) -> float:
    _wait_until_idle()
    with page.expect_console_message(lambda message: message.text.startswith(f"shown {name} ")) as shown:
        began_ms = time.time() * 1000
        begin()
    return int(shown.value.text.split()[-1]) - began_ms


def _wait_until_idle() -> None:
    """A new window of Chromium takes about a second of CPU time for its own controls, and a new node also starts."""
    deadline_s = time.monotonic() + _IDLE_DEADLINE_S
    while psutil.cpu_percent(0.3) > _IDLE_PERCENT and time.monotonic() < deadline_s:
        pass
