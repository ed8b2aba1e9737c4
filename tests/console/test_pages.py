"""The frame: links between pages, the focus, and the colours."""

from playwright.sync_api import expect

from tallystick_node.console import paths


def test_links_back_reload_and_the_choice_of_colours_keep_their_place(tab, demo):
    page = tab.open(paths.overview_path(demo))
    page.get_by_role("link", name="planner", exact=True).press("Enter")
    expect(page).to_have_url(tab.base + paths.agent_path(demo, "planner"))
    expect(page.locator(".ts-page")).to_be_focused()
    page.get_by_label("Switch between light and dark").click()
    page.reload()
    expect(page.get_by_text("Launch the spring range").first).to_be_visible()
    expect(page.locator("body.body--dark")).to_be_visible()
    assert page.title() == "planner · shop · Tallystick"
    page.evaluate("localStorage.clear(); Quasar.Dark.set('auto')")
    page.go_back()
    expect(page.get_by_role("link", name="qa/links")).to_be_visible()
