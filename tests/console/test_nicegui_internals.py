"""A release of NiceGUI changes what the console uses beyond its public interface."""

from __future__ import annotations

import pytest
from nicegui import ui

from tallystick import Invalid
from tallystick_node.console import nicegui_internals


@pytest.mark.parametrize(("element", "name"), [("element", "_handle_delete"), ("sub_pages", "_set_match")])
def test_the_console_names_a_version_that_works(monkeypatch, element, name):
    nicegui_internals.check()
    monkeypatch.delattr(getattr(ui, element), name)
    with pytest.raises(Invalid, match=r"pip install 'nicegui==4\.2"):
        nicegui_internals.check()


def test_the_console_starts_without_what_only_saves_time(monkeypatch):
    monkeypatch.delattr("nicegui.client.templates")
    nicegui_internals.check()
    assert nicegui_internals.prepare_server() is None
