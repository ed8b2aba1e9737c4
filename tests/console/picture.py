"""Makes the picture of the README, `docs/console.png`, from the demo runs on a real node."""

import asyncio
from pathlib import Path
from unittest import mock

from playwright.sync_api import expect

import tallystick
from tallystick.testing import LocalCluster
from tallystick_node.console.paths import agent_path
from tests.console import demo_runs
from tests.console.harness import Console, Tab, chromium

PICTURE = Path(__file__).parents[2] / "docs" / "console.png"


async def write(endpoints):
    async with tallystick.connect(endpoints, namespace="shop", previews=True) as client:
        await demo_runs.write(client)


def main():
    with LocalCluster(nodes=1).sync() as cluster, cluster.connect() as client:
        endpoints = ",".join(client.endpoints)
        with mock.patch("socket.gethostname", return_value="host-1"):  # workers are named after the host
            asyncio.run(write(endpoints))
        with Console(endpoints, "-n", "shop") as console, chromium() as browser, Tab(browser, console) as tab:
            page = tab.open(agent_path("shop", demo_runs.AGENT))
            page.set_viewport_size({"width": 1200, "height": 700})
            for words in ("3 tool calls", "In all:", "It waits for a person", "2 attempts"):
                expect(page.get_by_text(words)).to_be_visible()
            expect(page.locator(".ts-waterfall").get_by_text("output_tokens")).to_have_count(3)
            page.screenshot(path=PICTURE, full_page=True)
    print(f"{PICTURE.name}: {PICTURE.stat().st_size:,} bytes")


if __name__ == "__main__":
    main()
