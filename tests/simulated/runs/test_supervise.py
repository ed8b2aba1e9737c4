"""Independent supervisors run each agent in at most one place at a time, and restart it promptly."""

from __future__ import annotations

import asyncio
import contextlib

import pytest

from tallystick import Agent, Client, Conflict, Invalid, LeaseChange, Supervisor, ops, supervise
from tallystick.agents.supervisor import AgentState, Program
from tallystick.leases.lease import Lease
from tallystick.testing import SimCluster
from tallystick_node.consensus.replica import Replica
from tallystick_node.versions import Since

TTL_S = 5.0


class Counting:
    """A program that counts in its agent's state, and notes where it runs."""

    def __init__(self, place: str) -> None:
        self.place = place
        self.ended: list[str] = []
        self.grew = asyncio.Event()
        self.over = asyncio.Event()

    async def __call__(self, agent: Agent, lease: Lease) -> None:
        try:
            while True:
                await agent.append(
                    ops.increment("/n"), ops.append("/places", self.place), ops.set("/epoch", lease.epoch)
                )
                self.grew.set()
                await asyncio.sleep(0.5)  # of virtual time: what the agent does
        finally:
            self.ended.append(agent.name)
            self.over.set()
            if lease.is_held:
                await agent.checkpoint(f"ended-{lease.epoch}")

    async def runs(self) -> None:
        """Returns when it has run once more."""
        self.grew.clear()
        async with asyncio.timeout(120):
            await self.grew.wait()


def supervised(client: Client, program: Program, *names: str) -> Supervisor:
    return supervise(client, dict.fromkeys(names or ("a",), program), ttl_s=TTL_S, grace_s=2.0)


@pytest.mark.slow
def test_an_agent_runs_in_one_place_and_goes_on_in_another_when_that_is_stopped() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as here, cluster.connect() as there:
            one, other = Counting("here"), Counting("there")
            async with supervised(here, one) as first, supervised(there, other) as second:
                await asyncio.wait(
                    [asyncio.create_task(one.runs()), asyncio.create_task(other.runs())],
                    return_when=asyncio.FIRST_COMPLETED,
                )
                running, waiting = (first, second) if first.agents["a"].epoch else (second, first)
                program, heir = (one, other) if running is first else (other, one)
                assert waiting.agents["a"].standing is AgentState.WAITING
                await running.stop()
                assert running.agents["a"].standing is AgentState.STOPPED and program.ended == ["a"]
                await heir.runs()
                state = (await here.agent("a").read()).state
                assert isinstance(state, dict)
                assert state["epoch"] == 2 and state["places"][-1] == heir.place  # type: ignore[index]
                assert (await here.agent("a").get_checkpoint("ended-1")).seq < state["n"]  # type: ignore[operator]

    with SimCluster(nodes=3, seed=1) as cluster:
        cluster.run(scenario)


@pytest.mark.slow
def test_one_that_is_cut_off_is_cancelled_and_runs_elsewhere() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as here:
            one = Counting("here")
            async with supervised(here, one) as first:
                await one.runs()
                cluster.partition(["clients"], cluster.node_ids)
                async with asyncio.timeout(120):
                    await one.over.wait()
                cluster.heal()
                await one.runs()
                assert first.agents["a"].starts == 2 and first.agents["a"].epoch == 2

    with SimCluster(nodes=3, seed=2) as cluster:
        cluster.run(scenario)


@pytest.mark.slow
def test_what_fails_is_begun_again_and_what_is_done_is_not() -> None:
    async def scenario(cluster: SimCluster) -> None:
        begun: list[int] = []

        async def fails_twice(agent: Agent, lease: Lease) -> None:
            begun.append(lease.epoch)
            await agent.append(ops.increment("/n"))
            if len(begun) < 3:
                raise ValueError("not\nyet")

        async with cluster.connect() as client, supervised(client, fails_twice) as supervisor:
            async with asyncio.timeout(120):
                await supervisor.wait()
            assert begun == [1, 2, 3]
            seen = supervisor.agents["a"]
            assert (seen.standing, seen.starts, seen.failures) == (AgentState.DONE, 3, 0)
            assert seen.error == "ValueError: not yet"
            assert (await client.agent("a").read()).state == {"n": 3}

    with SimCluster(nodes=3, seed=3) as cluster:
        cluster.run(scenario)


@pytest.mark.slow
def test_a_program_that_does_not_end_never_runs_twice_in_one_place() -> None:
    async def scenario(cluster: SimCluster) -> None:
        running = 0

        async def deaf(agent: Agent, lease: Lease) -> None:
            nonlocal running
            running += 1
            begun.set()
            assert running == 1
            try:
                while True:
                    try:
                        await asyncio.sleep(1.0)
                    except asyncio.CancelledError:
                        if lease.is_held or done.is_set():
                            raise
            finally:
                running -= 1

        begun, done = asyncio.Event(), asyncio.Event()
        async with cluster.connect() as client, supervised(client, deaf) as supervisor:
            async with asyncio.timeout(300):
                await begun.wait()
                cluster.partition(["clients"], cluster.node_ids)
                await asyncio.sleep(60.0)
                assert running == 1 and supervisor.agents["a"].starts == 1
                cluster.heal()
                await asyncio.sleep(60.0)
                assert running == 1 and supervisor.agents["a"].starts == 1
            done.set()

    with SimCluster(nodes=3, seed=4) as cluster:
        cluster.run(scenario)


@pytest.mark.slow
def test_many_agents_each_for_itself() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async def once(agent: Agent, lease: Lease) -> None:
            if agent.name == "bad" and lease.epoch < 4:
                raise RuntimeError("bad")
            await agent.append(ops.set("/by", lease.holder))

        names = [*(f"agent-{n}" for n in range(20)), "bad"]
        async with cluster.connect() as client, supervised(client, once, *names) as supervisor:
            async with asyncio.timeout(300):
                await supervisor.wait()
            assert {each.standing for each in supervisor.agents.values()} == {AgentState.DONE}
            assert [info.name async for info in client.agents()] == sorted(names)

    with SimCluster(nodes=3, seed=5) as cluster:
        cluster.run(scenario)


@pytest.mark.parametrize("count", [1001])
def test_it_is_bounded(count: int) -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            with pytest.raises(Invalid, match="the maximum is 1000"):
                supervised(client, Counting("x"), *(str(n) for n in range(count)))

    with SimCluster(nodes=3, seed=6) as cluster:
        cluster.run(scenario)


def test_a_step_that_ended_the_program_is_started_again() -> None:
    requests = []

    async def fetch(url: str) -> str:
        requests.append(url)
        if requests.count(url) == 1:
            raise ConnectionError("reset by peer")
        return "a page"

    async def program(agent: Agent, lease: Lease) -> None:
        with contextlib.suppress(ConnectionError, Conflict):
            await agent.step("optional", fetch, "/ads")
        await agent.append(ops.set("/page", await agent.step("fetch", fetch, "/")))

    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client, supervised(client, program) as supervisor:
            async with asyncio.timeout(60):
                await supervisor.wait()
            assert supervisor.agents["a"].state is AgentState.DONE
            assert requests == ["/ads", "/", "/"]

    with SimCluster(nodes=1, seed=1) as cluster:
        cluster.run(scenario)


def test_the_log_names_an_agent_that_fails_and_it_can_be_given_up(caplog: pytest.LogCaptureFixture) -> None:
    async def program(agent: Agent, lease: Lease) -> None:
        await agent.checkpoint("before-anything")

    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            async with supervise(client, {"payer": program}, max_failures=3) as supervisor:
                async with asyncio.timeout(60):
                    await supervisor.wait()
                found = supervisor.agents["payer"]
                assert (found.state, found.starts, found.failures) == (AgentState.FAILED, 3, 3)
            with pytest.raises(Invalid):
                supervise(client, {}, max_failures=0)

    with SimCluster(nodes=1, seed=1) as cluster:
        cluster.run(scenario)
    lines = [record.getMessage() for record in caplog.records if record.name == "tallystick.agents.supervisor"]
    assert any(line.startswith("agent payer failed, 3 in a row: NotFound: ") for line in lines)


class Reporter:
    """A program that sends a report, which takes a while."""

    def __init__(self) -> None:
        self.sent: list[int] = []
        self.fails = False

    async def __call__(self, agent: Agent, lease: Lease) -> None:
        await asyncio.sleep(20.0)
        if self.fails:
            self.fails = False
            raise ValueError("no paper")
        self.sent.append(lease.epoch)


def states(*supervisors: Supervisor) -> set[AgentState]:
    return {each.state for supervisor in supervisors for each in supervisor.agents.values()}


@pytest.mark.slow
def test_an_agent_that_is_done_is_done_for_all_who_wait_and_runs_again_for_who_comes_later() -> None:
    async def scenario(cluster: SimCluster) -> None:
        program = Reporter()
        async with cluster.connect() as client, supervised(client, program) as first:
            await asyncio.sleep(1.0)
            async with (
                cluster.connect() as b,
                cluster.connect() as c,
                supervised(b, program) as second,
                supervised(c, program) as third,
            ):
                for supervisor in (first, second, third):
                    await supervisor.wait()
                assert states(first, second, third) == {AgentState.DONE} and program.sent == [1]
            assert (await client.agent("a").describe_lease()).change is LeaseChange.RELEASED
            async with supervised(client, program) as later:
                await later.wait()
            assert program.sent == [1, 2]

    with SimCluster(nodes=3, seed=1) as cluster:
        cluster.run(scenario)


@pytest.mark.slow
def test_who_waits_takes_over_from_a_program_that_failed() -> None:
    async def scenario(cluster: SimCluster) -> None:
        program = Reporter()
        program.fails = True
        async with (
            cluster.connect() as client,
            cluster.connect() as other,
            supervised(client, program) as first,
            supervised(other, program) as second,
        ):
            await first.wait()
            await second.wait()
            assert states(first, second) == {AgentState.DONE} and len(program.sent) == 1

    with SimCluster(nodes=3, seed=1) as cluster:
        cluster.run(scenario)


@pytest.mark.slow
def test_who_was_cut_off_while_it_waited_learns_that_the_agent_is_done() -> None:
    async def scenario(cluster: SimCluster) -> None:
        program = Reporter()
        async with (
            cluster.connect(timeout_s=2.0) as client,
            cluster.connect(nodes=["a"], timeout_s=2.0) as cut_off,
            supervised(client, program) as first,
        ):
            await asyncio.sleep(1.0)
            async with supervised(cut_off, program) as second:
                await asyncio.sleep(1.0)
                cluster.partition(["a"], ["b", "c", "clients"])
                await first.wait()
                await asyncio.sleep(30.0)
                cluster.heal()
                await second.wait()
                assert states(first, second) == {AgentState.DONE} and program.sent == [1]

    with SimCluster(nodes=3, seed=1) as cluster:
        cluster.run(scenario)


@pytest.mark.slow
def test_who_lost_the_lease_is_done_when_another_is() -> None:
    async def scenario(cluster: SimCluster) -> None:
        program = Reporter()
        async with (
            cluster.connect(nodes=["a"], timeout_s=2.0) as cut_off,
            cluster.connect() as client,
            supervised(cut_off, program) as first,
        ):
            await asyncio.sleep(5.0)
            cluster.partition(["a"], ["b", "c", "clients"])
            async with supervised(client, program) as second:
                await second.wait()
                cluster.heal()
                await first.wait()
                assert states(first, second) == {AgentState.DONE} and program.sent == [2]

    with SimCluster(nodes=3, seed=1) as cluster:
        cluster.run(scenario)


@pytest.mark.slow
def test_who_pauses_between_two_attempts_learns_that_the_agent_is_done(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tallystick.agents.supervisor._LEASE_WAIT_S", 1.0)

    async def scenario(cluster: SimCluster) -> None:
        program = Reporter()
        async with cluster.connect() as client, cluster.connect() as other, supervised(client, program) as first:
            await asyncio.sleep(1.0)
            async with supervised(other, program) as second:
                await first.wait()
                await second.wait()
                assert second.agents["a"].error and program.sent == [1]

    with SimCluster(nodes=3, seed=1) as cluster:
        cluster.run(scenario)


@pytest.mark.slow
def test_while_a_node_is_older_each_supervisor_runs_the_agent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Replica, "version", Since.DONE_LEASES - 1)

    async def scenario(cluster: SimCluster) -> None:
        program = Reporter()
        async with (
            cluster.connect() as client,
            cluster.connect() as other,
            supervised(client, program) as first,
            supervised(other, program) as second,
        ):
            await first.wait()
            await second.wait()
            assert len(program.sent) == 2

    with SimCluster(nodes=3, seed=1) as cluster:
        cluster.run(scenario)


@pytest.mark.slow
def test_a_program_may_take_the_agent_alone_and_fail_often_if_it_gets_on() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async def work(agent: Agent) -> None:
            for number in range(8):
                await agent.step(f"part-{number}", fail_once, number)

        async def fail_once(number: int) -> None:
            if number % 2 and number not in failed:
                failed.append(number)
                raise ConnectionError

        async def stuck(agent: Agent) -> None:
            await agent.step("done", fail_once, 0)
            raise ConnectionError

        failed: list[int] = []
        async with cluster.connect() as client:
            async with supervise(client, {"a": work, "b": stuck}, ttl_s=TTL_S, max_failures=2) as supervisor:
                await supervisor.wait()
            assert failed == [1, 3, 5, 7]
            states = {name: (each.state, each.starts) for name, each in supervisor.agents.items()}
            assert states == {"a": (AgentState.DONE, 5), "b": (AgentState.FAILED, 2)}

    with SimCluster(nodes=1, seed=1) as cluster:
        cluster.run(scenario)
