"""All that the console uses of NiceGUI beyond its public interface, which any release of NiceGUI may change.

If such a part is missing, the console goes without what only saves time, and `check` refuses to start it otherwise.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final

from nicegui import PageArguments, __version__, app, ui
from starlette.datastructures import QueryParams
from starlette.responses import FileResponse

from tallystick.errors import Invalid

PATH: Final = f"/_nicegui/{__version__}"
"""The files below this path belong to libraries. They hold nothing of the nodes."""

_ELEMENTS: Final = ("button", "echart", "input", "item", "link", "select", "sub_pages", "table", "tabs", "tree")
_IMPORTED_LATE: Final = ("dompurify.mjs", "utils/dynamic_properties.js")
_CHUNK_BYTES: Final = 1 << 20
_CHANGED: Final = (ImportError, AttributeError, LookupError)


def check() -> None:
    """Raise `Invalid` if pages would never end their tasks, or links would lead to the wrong page."""
    if not (hasattr(ui.element, "_handle_delete") and hasattr(ui.sub_pages, "_set_match")):
        raise Invalid(f"the console does not work with NiceGUI {__version__}; run `pip install 'nicegui==4.2.*'`")


class PageRoot(ui.element):
    """The container of a page, which reports its deletion."""

    def __init__(self, on_delete: Callable[[], None]) -> None:
        super().__init__()
        self._on_delete = on_delete

    def _handle_delete(self) -> None:
        super()._handle_delete()
        self._on_delete()


def set_router_query(arguments: PageArguments, query: Mapping[str, str]) -> None:
    """Set the query with which the router compares a link, to decide whether it leads to another page."""
    if (match := getattr(arguments.frame, "_match", None)) is not None:
        match.query_params = QueryParams(query)


def prepare_server() -> None:
    """Import the elements of the first pages, compile the template of their HTML, and send files in large chunks."""
    FileResponse.chunk_size = _CHUNK_BYTES  # each chunk passes a thread and all middleware
    for name in _ELEMENTS:
        getattr(ui, name)
    with suppress(*_CHANGED):
        from nicegui.client import templates

        templates.get_template("index.html")


def preload_charts() -> None:
    """Let this tab fetch and compile ECharts now. Else it learns of each file only from the one before."""
    if app.storage.client.get("has_charts"):
        return
    app.storage.client["has_charts"] = True
    base = ui.context.client.request.scope["root_path"] + PATH
    addresses: list[str] = []
    with suppress(*_CHANGED):
        from nicegui.dependencies import esm_modules

        addresses = [
            f"{base}/esm/{key}/{file.name}"
            for key, module in esm_modules.items()
            if module.name == "nicegui-echart"
            for file in sorted(module.path.glob("*.js"))
            if not file.name.startswith("echarts-gl")  # for three dimensions
        ]
    addresses += [f"{base}/static/{name}" for name in _IMPORTED_LATE]
    ui.add_head_html("".join(f'<link rel="modulepreload" href="{address}">' for address in addresses))
