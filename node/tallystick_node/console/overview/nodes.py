"""The nodes of the cluster."""

from __future__ import annotations

import time
from typing import Final

from nicegui import ui

from tallystick import Denied
from tallystick_node.console import limits
from tallystick_node.console.overview.node_rows import Rates, node_rows, problems
from tallystick_node.console.view import View
from tallystick_node.console.widgets.keyed_rows import KeyedRows
from tallystick_node.console.widgets.text import card, muted, text

_COLUMNS: Final = (("node", "Node", "left"), ("role", "Role", "left"), ("lag", "Lag", "right"),
                   ("rate", "Writes/s", "right"), ("used", "Disk", "right"))  # fmt: skip
_ROLE: Final = """
<q-td :props="props"><span class="ts-tag" :class="props.row.tone">{{ props.row.role }}</span></q-td>
"""
_DISK: Final = """
<q-td :props="props">{{ props.row.used }}<div class="ts-muted text-caption">{{ props.row.free }}</div></q-td>
"""


def draw_nodes(view: View) -> None:
    """Draw the table of the nodes, with their alarms above it."""
    rates = Rates()

    async def read() -> None:
        found = await view.client.statuses(timeout_s=limits.STATUS_TIMEOUT_S)
        statuses = [one.status for one in found if one.status is not None]
        if not statuses:
            errors = [one.error for one in found if one.error is not None]
            raise max(errors, key=lambda error: isinstance(error, Denied))
        alarms.show({sentence: sentence for sentence in problems(statuses)})
        rows = node_rows(found, rates.update(statuses, time.monotonic()))
        if rows != table.rows:
            table.rows = rows
        table.visible = legend.visible = True

    with card("Nodes"):
        view.keep(read, every_s=limits.REFRESH_S)
        alarms: KeyedRows[str] = KeyedRows(lambda sentence: text(sentence).classes("ts-bad"))
        columns = [{"name": name, "field": name, "label": label, "align": align} for name, label, align in _COLUMNS]
        table = ui.table(columns=columns, rows=[], row_key="node").classes("ts-table").props("flat dense hide-bottom")
        table.add_slot("body-cell-role", _ROLE)
        table.add_slot("body-cell-used", _DISK)
        legend = muted("Lag and writes count entries of the replicated log, of all namespaces.").classes("text-caption")
        table.visible = legend.visible = False
