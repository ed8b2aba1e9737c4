"""States as resources: `tallystick://NAMESPACE/agent/NAME` and `tallystick://NAMESPACE/agent/NAME/at/CHECKPOINT`.

Each part is percent-encoded, as hosts do when they fill a template. A `/` may also stay as it is, except in `/at/`.
"""

from __future__ import annotations

from contextlib import aclosing
from typing import Final
from urllib.parse import quote, unquote

from mcp import types

from tallystick.errors import Invalid
from tallystick.integrations.mcp._reads import ReadState, read_state
from tallystick.integrations.mcp._tool import Record, Service

MIME_TYPE: Final = "application/json"
PAGE: Final = 100
"""Resources in one page of the list."""

_SCHEME: Final = "tallystick://"


def templates(namespace: str) -> list[types.ResourceTemplate]:
    """Return the templates of the two kinds of address."""
    agent = _agents(namespace) + "{name}"
    return [
        types.ResourceTemplate(name=name, uri_template=template, description=description, mime_type=MIME_TYPE)
        for name, template, description in (
            ("state", agent, "The newest state of an agent."),
            ("checkpoint", agent + "/at/{checkpoint}", "The state of an agent at a checkpoint."),
        )
    ]


async def list_resources(service: Service, after: str) -> types.ListResourcesResult:
    """Return a page of the agents whose names come after one."""
    found: list[types.Resource] = []
    async with aclosing(service.client.agents(after=after)) as agents:
        async for info in agents:
            if len(found) == PAGE:
                return types.ListResourcesResult(resources=found, next_cursor=found[-1].name)
            uri = _agents(service.client.namespace) + quote(info.name, safe="")
            found.append(types.Resource(name=info.name, uri=uri, mime_type=MIME_TYPE))
    return types.ListResourcesResult(resources=found)


async def read_resource(service: Service, uri: str) -> Record:
    """Return the result of `read_state` for an address.

    Raises:
        Invalid: it is not an address of this namespace.
        NotFound: there is no such agent or checkpoint.
    """
    namespace = service.client.namespace
    start = next((each for each in (_agents(namespace), f"{_SCHEME}{namespace}/agent/") if uri.startswith(each)), None)
    if start is None:
        raise Invalid(f"the addresses of this server begin with {_agents(namespace)}")
    rest = uri.removeprefix(start)
    if rest.find("/at/") != rest.rfind("/at/"):
        raise Invalid("the address has /at/ more than once: write %2F for each / of the names")
    name, at, checkpoint = rest.partition("/at/")
    return await read_state(service, ReadState(agent=unquote(name), checkpoint=unquote(checkpoint) if at else None))


def _agents(namespace: str) -> str:
    return f"{_SCHEME}{quote(namespace, safe='')}/agent/"
