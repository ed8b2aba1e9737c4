"""The pages of the console by their paths. Each is a plain function that draws at once, and reads in `View.keep`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from tallystick_node.console import paths
from tallystick_node.console.agent.page import agent_page
from tallystick_node.console.context.page import context_page
from tallystick_node.console.overview.page import overview_page
from tallystick_node.console.view import View

PAGES: Final[Mapping[str, Callable[[View], None]]] = {
    paths.OVERVIEW: overview_page,
    paths.AGENT: agent_page,
    paths.CONTEXT: context_page,
}
