"""The tasks of a page, without a browser."""

import asyncio

import pytest
from nicegui import Client, PageArguments, ui

from tallystick_node.console import limits
from tallystick_node.console.clients import Clients
from tallystick_node.console.view import Settings, View
from tests.console.harness import simulate

NO_ARGUMENTS = {"path": "/", "frame": None, "path_parameters": {}, "query_parameters": {}, "data": {}}


@pytest.mark.parametrize("ending", ["page is left", "tab is closed"])
def test_a_read_shows_its_error_recovers_and_ends_with_the_page(ending):
    async def scenario(cluster):
        async with Clients(cluster.connect, "demo") as clients:
            tab, seqs, closed = Client(ui.page("")), [], []

            async def read():
                seqs.append((await view.client.agent("late").read()).seq)

            with tab:
                view = View(clients, Settings("", "demo", "", read_only=False), PageArguments(**NO_ARGUMENTS))
                with view.root:
                    job = view.keep(read, every_s=1)
            view.on_close(lambda: closed.append(view.is_closed))
            await asyncio.sleep(3)
            assert job.notice.visible and "late" in job.notice.text

            await view.client.agent("late").record("started")
            await asyncio.sleep(limits.RETRY_S + 3)
            assert not job.notice.visible and len(seqs) > 1

            with tab:
                waiting = view.spawn(asyncio.Event().wait())
            (view.root if ending == "page is left" else tab).delete()
            reads = len(seqs)
            await asyncio.sleep(5)
            assert (len(seqs), waiting.cancelled(), closed) == (reads, True, [True])
            if not tab.is_deleted:
                tab.delete()

    simulate(scenario)
