"""`tallystick agent delete --prefix P --idle DURATION`: delete the agents that nobody has used for some time."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator
from typing import Final

import click

from tallystick._client_state.calls import ClientCalls, calls_of
from tallystick._model.log import Consistency
from tallystick.teams.deletion import forget_deleted
from tallystick.v1 import team_pb2
from tallystick_node.cli.confirm import confirm
from tallystick_node.cli.connection import Connection
from tallystick_node.cli.output import pluralize, write_json


async def delete_idle(
    connection: Connection, prefix: str, idle_s: int, skipped: tuple[str, ...], *, dry_run: bool, yes: bool
) -> None:
    """Delete or list the idle agents, page by page, and print their number and why the others stay."""
    async with connection.open() as client:
        calls, count = calls_of(client), 0
        wanted = team_pb2.FindIdleAgentsRequest(namespace=client.namespace, prefix=prefix, idle_ms=idle_s * 1000)
        search = _Search(calls, wanted, skipped)
        if not (dry_run or yes):
            found = sum([len(names) async for names in search.pages()])
            if not found:
                _report(connection, 0, search.kept, dry_run=False)
                return
            confirm(f"{pluralize(found, 'idle agent')} with the prefix {prefix}")
        async for names in search.pages():
            count += len(names) if dry_run else await search.delete(names)
            for name in names if dry_run else ():
                if connection.as_json:
                    write_json({"agent": name}, indent=False)
                else:
                    click.echo(name)
    _report(connection, count, search.kept, dry_run=dry_run)


def _report(connection: Connection, count: int, kept: Counter[str], *, dry_run: bool) -> None:
    if connection.as_json:
        write_json({"idle" if dry_run else "deleted": count, "kept": dict(+kept)}, indent=False)
        return
    click.echo(f"{'would delete' if dry_run else 'deleted'} {pluralize(count, 'agent')}")
    for reason, agents in sorted((+kept).items()):
        click.echo(f"kept {pluralize(agents, 'agent')} because of {reason}")


class _Search:
    """Finds and deletes idle agents. `kept` counts the other agents of the last pass by their reasons."""

    def __init__(self, calls: ClientCalls, request: team_pb2.FindIdleAgentsRequest, skipped: tuple[str, ...]) -> None:
        self._calls, self._request, self._skipped = calls, request, skipped
        self.kept: Final = Counter[str]()

    async def pages(self) -> AsyncIterator[list[str]]:
        """Yield the names of idle agents. All passes judge by the time of the first, which the user has confirmed."""
        request = self._request
        self.kept.clear()
        while True:
            page = await self._calls.read(
                lambda node: node.teams.FindIdleAgents,
                request,
                consistency=Consistency.LINEARIZABLE,
                timeout_s=None,
            )
            request.before_unix_ms, request.after = page.before_unix_ms, page.next_after
            reasons = {name: "--skip" if name.startswith(self._skipped) else why for name, why in page.agents.items()}
            self.kept.update(filter(None, reasons.values()))
            yield sorted(name for name, reason in reasons.items() if not reason)
            if not page.next_after:
                return

    async def delete(self, names: list[str]) -> int:
        """Delete those of the sorted agents that are still idle, and return their number."""
        calls, namespace, left, count = self._calls, self._request.namespace, names, 0
        while left:
            request = team_pb2.DeleteIdleAgentsRequest(
                namespace=namespace,
                prefix=self._request.prefix,
                agents=left,
                before_unix_ms=self._request.before_unix_ms,
                idempotency_key=calls.key(None),
                actor=calls.actor,
            )
            answer = await calls.write(
                lambda node: node.teams.DeleteIdleAgents, request, key=request.idempotency_key, timeout_s=None
            )
            await forget_deleted(calls, namespace, answer.deleted, calls.actor, None)
            count += len(answer.deleted)
            left = [name for name in left if answer.more and name > answer.deleted[-1]]
        self.kept["recent use"] += len(names) - count
        return count
