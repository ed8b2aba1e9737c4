"""The frame: links between pages, and the address."""

from playwright.sync_api import expect

from tallystick_node.console import paths


def test_links_back_and_reload_keep_the_place(tab, demo):
    page = tab.open(paths.overview_path(demo))
    page.get_by_role("link", name="planner", exact=True).click()
    expect(page.get_by_role("heading", level=1)).to_contain_text("planner")
    page.reload()
    expect(page.get_by_text("Launch the spring range").first).to_be_visible()
    assert page.title() == "planner · shop · Tallystick"
    tab.screenshots("agent")
    page.go_back()
    expect(page.get_by_role("link", name="qa/links")).to_be_visible()
