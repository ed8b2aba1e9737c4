"""The server of `tallystick mcp`: one namespace as tools and resources of the Model Context Protocol."""

from __future__ import annotations

from tallystick.integrations._versions import requires

with requires("mcp", {"mcp": ("2.0.0", "2.4.1")}):
    from tallystick.integrations.mcp._server import create_server, serve_stdio

__all__ = ["create_server", "serve_stdio"]
