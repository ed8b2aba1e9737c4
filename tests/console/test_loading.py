"""The loading of the agent page, whose content is in its HTML."""

import sys

from playwright.sync_api import expect

from tallystick import ops
from tallystick_node.console.paths import agent_path
from tests.console.harness import HOSTILE, HOSTILE_SHOWN, Console, Tab

PATIENT = "from tallystick_node.console import limits; limits.FIRST_READS_S = 2.5; import tallystick_node.cli as cli"
CHART_FILES = "performance.getEntriesByType('resource').map(each => each.name).filter(name => name.includes('/esm/'))"


def test_the_html_has_the_content_as_text_and_needs_no_socket_to_show_it(browser, endpoints, client):
    agent = client.agent("odd")
    with agent.lease(holder="</script><!--`${console.error(1)}"):
        agent.append(ops.replace({HOSTILE: HOSTILE, ":key": "\\`\\${1}"}), cause=HOSTILE)
    command = (sys.executable, "-c", f"{PATIENT}; cli.main()", "console")
    with Console(endpoints, command=command) as console, Tab(browser, console) as tab:
        page = tab.page
        page.add_init_script("localStorage.setItem('tallystick-dark', true); WebSocket.prototype.send = () => {}")
        page.goto(tab.base + agent_path(client.namespace, "odd", tab="log"))
        for name in ("Lists", "Selected point"):
            expect(page.get_by_role("region", name=name)).to_contain_text(HOSTILE_SHOWN[:40])
        expect(page.locator(".ts-value")).to_contain_text(":key")
        expect(page.locator(".ts-timeline")).to_contain_text("</script><!--`${console.error(1)}")
        expect(page.locator("body.body--dark")).to_be_visible()
        expect(page.locator(".ts-page img")).to_have_count(0)
        assert page.evaluate("window.did_handshake") is False

        preloaded = page.locator("link[rel=modulepreload][href*='/esm/']").evaluate_all("all => all.map(a => a.href)")
        assert sorted(page.evaluate(CHART_FILES)) == sorted(preloaded)
        assert console.errors() == ""
