"""The clients that have a context open and publish a state. The console only observes."""

from __future__ import annotations

import asyncio
from contextlib import aclosing

from nicegui import ui

from tallystick.contexts import Present, StoredContext
from tallystick_node.console import formats, limits
from tallystick_node.console.context import wording
from tallystick_node.console.context.paging import paged_rows
from tallystick_node.console.view import View
from tallystick_node.console.widgets.text import card, muted, text


class PresenceCard:
    """Each present client with its state."""

    def __init__(self, view: View, stored: StoredContext) -> None:
        self._stored = stored
        with card("Here now"):
            self.job = view.keep(self._watch)
            self._rows = paged_rows("clients", limits.ROOT_ROWS, _draw)
            self._remark = muted("Loading…")

    async def _watch(self) -> None:
        presence = self._stored.presence()
        try:
            async with aclosing(presence.changes()) as changes:
                async for present in changes:
                    self.job.notice.clear()
                    self._rows.set(present)
                    self._remark.text, self._remark.visible = "Nobody shows their presence.", not present
                    await asyncio.sleep(limits.REFRESH_S)
        finally:
            await presence.close()


def _draw(client: Present) -> None:
    with ui.element().classes("ts-row"):
        text(wording.actor(client.actor)).classes("text-weight-medium")
        if client.state:
            muted(wording.fields(client.state) if isinstance(client.state, dict) else formats.brief(client.state))
