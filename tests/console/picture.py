"""Makes the picture of the README, `docs/console.png`, from the demo data on three real nodes."""

from pathlib import Path
from unittest import mock

from playwright.sync_api import expect

from tallystick.testing import LocalCluster
from tests.console import demo_data
from tests.console.harness import Console, Tab, chromium

PICTURE = Path(__file__).parents[2] / "docs" / "console.png"


def main():
    with LocalCluster(nodes=3).sync() as cluster, cluster.connect() as client:
        endpoints = ",".join(client.endpoints)
        with (
            mock.patch("socket.gethostname", return_value="host-1"),  # holders of leases are named after the host
            demo_data.running(endpoints),
            Console(endpoints, "-n", demo_data.NAMESPACE) as console,
            chromium() as browser,
            Tab(browser, console) as tab,
        ):
            page = tab.open("/")
            page.set_viewport_size({"width": 1200, "height": 700})
            for name in ("writer/changelog", demo_data.CONTEXT):
                expect(page.get_by_role("link", name=name)).to_be_visible()
            expect(page.get_by_role("button", name="Answer")).to_have_count(2)
            expect(page.get_by_text("leader", exact=True)).to_be_visible()
            expect(page.get_by_role("cell", name="–")).to_have_count(0)  # noqa: RUF001 - rates need two readings
            page.screenshot(path=PICTURE, full_page=True)
    print(f"{PICTURE.name}: {PICTURE.stat().st_size:,} bytes")


if __name__ == "__main__":
    main()
