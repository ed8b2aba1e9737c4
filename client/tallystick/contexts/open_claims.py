"""Opens the claims of a board.

This is apart from the views, which the document worker imports without the client's calls.
"""

from __future__ import annotations

from tallystick._model.log import Consistency
from tallystick._rpc.calls import Calls
from tallystick.agents.agent import Agent
from tallystick.contexts.views.claims import Claims, claims_agent


def open_claims(calls: Calls, namespace: str, actor: str, guid: bytes, root: str, holder: str) -> Claims:
    """Return the claims of a board."""
    log = Agent(
        calls,
        namespace=namespace,
        name=claims_agent(guid, root),
        actor=actor,
        consistency=Consistency.LINEARIZABLE,
    )
    return Claims(
        log,
        calls.outside,
        actor=actor,
        holder=holder,
        background=calls.background,
        epoch_floor=calls.session.epoch_floor,
    )
