"""Stored text, headings and cards."""

from __future__ import annotations

from typing import Literal

from nicegui import ui
from nicegui.elements.mixins.text_element import TextElement

from tallystick_node.console import formats, limits

Tone = Literal["", "good", "warn", "bad"]


def text(stored: str, *, max_chars: int = limits.TEXT_CHARS, mono: bool = False) -> ui.label:
    """Draw any text: bounded, wrapped, and with control characters as escapes."""
    return ui.label(formats.visible(stored, max_chars)).classes("ts-text ts-mono" if mono else "ts-text")


def muted(words: str) -> ui.label:
    """Draw a remark in grey."""
    return text(words).classes("ts-muted")


def link(stored: str, path: str) -> ui.link:
    """Draw a link to an address of `paths.py`."""
    return ui.link(formats.line(stored), path).classes("ts-text")


def tag(words: str, tone: Tone = "") -> ui.label:
    """Draw a word or two on a coloured ground."""
    return ui.label(formats.line(words)).classes(f"ts-tag ts-{tone}" if tone else "ts-tag")


def title(stored: str) -> TextElement:
    """Draw the heading of a page."""
    return TextElement(tag="h1", text=formats.line(stored)).classes("ts-title")


def heading(words: str) -> TextElement:
    """Draw the heading of a part."""
    return TextElement(tag="h2", text=formats.line(words)).classes("ts-heading")


def card(name: str = "") -> ui.element:
    """Draw a part of a page, for `with`. With a name it has that heading, and is a region for screen readers."""
    with ui.element("section").classes("ts-card") as section:
        if name:
            section.props["aria-label"] = formats.line(name)
            heading(name)
    return section
