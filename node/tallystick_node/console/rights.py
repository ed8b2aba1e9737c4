"""What the access rules allow the console, so that pages offer only that. The nodes still check every call."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from tallystick import Caller, Client, Denied, quote


async def read_caller(client: Client) -> Caller | None:
    """Return the identity of the console; None if it has none, or if the nodes have no rules."""
    with suppress(Denied):
        return await client.access.whoami()
    return None


def agent_patterns(caller: Caller | None, right: str, namespace: str) -> list[str]:
    """Return the agents to which a caller has a right, as names or prefixes with `*` that don't overlap."""
    if caller is None or caller.mode != "enforce" or caller.is_admin:
        return ["*"]
    me, found = quote(caller.name), list[str]()
    for grant in caller.grants:
        if right in grant["may"] and _matches(grant.get("namespace", "").replace("{me}", me), namespace):
            found += [each.replace("{me}", me) for each in grant.get("agents", [] if "contexts" in grant else ["*"])]
    return [one for one in dict.fromkeys(found) if not any(_matches(each, one) for each in found if each != one)]


def narrowed(patterns: Sequence[str], wanted: str) -> list[str]:
    """Return patterns for the agents that match both `wanted` and one of `patterns`."""
    if any(_matches(each, wanted) for each in patterns):
        return [wanted]
    return [each for each in patterns if _matches(wanted, each)]


def may(caller: Caller | None, right: str, namespace: str, agent: str) -> bool:
    """Return whether a caller has a right to an agent."""
    return any(_matches(pattern, agent) for pattern in agent_patterns(caller, right, namespace))


def _matches(pattern: str, name: str) -> bool:
    return name.startswith(pattern[:-1]) if pattern.endswith("*") else name == pattern
