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


def test_waiting_for_reads_includes_those_that_they_start_and_has_a_limit():
    async def scenario(cluster):
        async with Clients(cluster.connect, "demo") as clients:
            tab, done, now_s = Client(ui.page("")), [], asyncio.get_running_loop().time

            async def first():
                await asyncio.sleep(1)
                following.again()

            async def second():
                await asyncio.sleep(0.5)
                done.append(1)

            with tab:
                view = View(clients, Settings("", "demo", "", read_only=False), PageArguments(**NO_ARGUMENTS))
                view.keep(first, every_s=60)
                following = view.keep(second)
                view.keep(asyncio.Event().wait).cancel()
                began_s = now_s()
                await view.wait_for_reads(10)
                assert (len(done), now_s() - began_s) == (2, pytest.approx(1.5, abs=0.1))

                view.keep(asyncio.Event().wait)
                await view.wait_for_reads(10)
                assert now_s() - began_s == pytest.approx(11.5, abs=0.1)
            tab.delete()

    simulate(scenario)


def test_a_watch_causes_a_read_soon_after_an_event_and_few_reads_for_many():
    async def scenario(cluster):
        async with Clients(cluster.connect, "demo") as clients:
            tab, reads = Client(ui.page("")), []

            async def read():
                reads.append(1)

            with tab:
                view = View(clients, Settings("", "demo", "", read_only=False), PageArguments(**NO_ARGUMENTS))
                job = view.keep(read)
                view.watch(lambda _: job.soon(), agent="a")
            await asyncio.sleep(5)
            reads.clear()
            await view.client.agent("other").record("event")
            await asyncio.sleep(60)
            assert reads == []
            await view.client.agent("a").record("event")
            await asyncio.sleep(0.1)
            assert len(reads) == 1
            for _ in range(100):
                await view.client.agent("a").record("event")
                await asyncio.sleep(0.01)
            assert 2 <= len(reads) <= 4
            tab.delete()

    simulate(scenario)
