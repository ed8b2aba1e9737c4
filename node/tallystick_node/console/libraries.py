"""Loads libraries before they are needed: NiceGUI would load each at its first use, while a person waits."""

from __future__ import annotations

from typing import Final

from nicegui import __version__, app, ui
from nicegui.client import templates
from nicegui.dependencies import esm_modules
from starlette.responses import FileResponse

PATH: Final = f"/_nicegui/{__version__}"
"""The files below this path belong to libraries. They hold nothing of the nodes."""

_ELEMENTS: Final = ("button", "echart", "input", "item", "link", "select", "sub_pages", "table", "tabs", "tree")
_IMPORTED_LATE: Final = ("dompurify.mjs", "utils/dynamic_properties.js")
_CHUNK_BYTES: Final = 1 << 20


def prepare_server() -> None:
    """Import the elements of the first pages, compile the template of their HTML, and send files in large chunks."""
    FileResponse.chunk_size = _CHUNK_BYTES  # each chunk passes a thread and all middleware
    for name in _ELEMENTS:
        getattr(ui, name)
    templates.get_template("index.html")


def preload_charts() -> None:
    """Let this tab fetch and compile ECharts now. Else it learns of each file only from the one before."""
    if app.storage.client.get("has_charts"):
        return
    app.storage.client["has_charts"] = True
    base = ui.context.client.request.scope["root_path"] + PATH
    addresses = [
        f"{base}/esm/{key}/{file.name}"
        for key, module in esm_modules.items()
        if module.name == "nicegui-echart"
        for file in sorted(module.path.glob("*.js"))
        if not file.name.startswith("echarts-gl")  # for three dimensions
    ]
    addresses += [f"{base}/static/{name}" for name in _IMPORTED_LATE]
    ui.add_head_html("".join(f'<link rel="modulepreload" href="{address}">' for address in addresses))
