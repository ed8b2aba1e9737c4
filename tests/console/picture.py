"""Makes the pictures of the README and the manual from demo runs on a real node."""

import asyncio
from pathlib import Path
from unittest import mock

from playwright.sync_api import expect

import tallystick
from tallystick.testing import LocalCluster
from tallystick_node.console.paths import agent_path, overview_path, runs_path
from tests.console import demo_fleet, demo_runs
from tests.console.harness import Console, Tab, chromium

DOCS = Path(__file__).parents[2] / "docs"


async def write(endpoints):
    async with tallystick.connect(endpoints, namespace="shop", previews=True) as client:
        await demo_runs.write(client)


def picture_of_agent(tab):
    page = tab.open(agent_path("shop", demo_runs.AGENT))
    page.set_viewport_size({"width": 1200, "height": 700})
    for words in ("3 tool calls", "In all:", "It waits for a person", "2 attempts"):
        expect(page.get_by_text(words)).to_be_visible()
    expect(page.locator(".ts-waterfall").get_by_text("output_tokens")).to_have_count(3)
    page.screenshot(path=DOCS / "console-agent.png", full_page=True)


def picture_of_overview(tab):
    page = tab.open(overview_path("production"))
    page.set_viewport_size({"width": 1200, "height": 820})
    for words in ("Retry all", "No worker takes this", "Children count", "the oldest asked", "executing"):
        expect(page.get_by_text(words)).to_be_visible()
    page.screenshot(path=DOCS / "console.png")
    tab.screenshots("fleet-overview")
    expect(tab.open(runs_path("production")).get_by_text("The filters select")).to_be_visible()
    tab.screenshots("fleet-runs")


@mock.patch("socket.gethostname", mock.Mock(return_value="host-1"))  # workers are named after the host
def main():
    with LocalCluster(nodes=1).sync() as cluster, cluster.connect("production", actor="") as client:
        endpoints = ",".join(client.endpoints)
        asyncio.run(write(endpoints))
        with (
            demo_fleet.running(client),
            Console(endpoints) as console,
            chromium() as browser,
            Tab(browser, console) as tab,
        ):
            picture_of_agent(tab)
            picture_of_overview(tab)


if __name__ == "__main__":
    main()
