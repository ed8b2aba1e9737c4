"""`flaky` on a store in a folder: its errors are possible, true, repeatable, and leave the original client alone."""

import asyncio
import time
from contextlib import suppress

import pytest

import tallystick
from tallystick import Conflict, Reason, StaleOwner, TallystickError, Unavailable, Undecided, ops
from tallystick._connection.calls import Calls
from tallystick.testing import flaky


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("flaky") / "store"
    with tallystick.sync.connect(folder) as keeps_the_node:
        keeps_the_node.status(timeout_s=60)
        yield folder


@pytest.fixture
def client(folder, request):
    with tallystick.sync.connect(folder, namespace=f"n{abs(hash(request.node.name))}", timeout_s=30) as client:
        yield client


def summary(failing):
    return [(each.call, type(each.error), each.error.reason, each.applied) for each in failing.injected]


def numbers(client, name="a"):
    return client.agent(name).rehydrate().state.get("numbers", [])


def test_the_store_has_exactly_the_writes_that_succeeded_or_are_listed_as_applied(client):
    failing, expected, raised = flaky(client, seed=1, rate=0.7), [], []
    for number in range(60):
        seq = client.agent("a").rehydrate().seq
        try:
            failing.agent("a").append(ops.append("/numbers", number), expected_seq=seq)
        except TallystickError as error:
            raised.append(("Append", "a", error))
            expected += [number] * failing.injected[-1].applied
        else:
            expected.append(number)
    assert numbers(client) == expected
    assert [(each.call, each.agent, each.error) for each in failing.injected] == raised
    assert {(reason, applied) for *_, reason, applied in summary(failing)} == {
        (Reason.UNDECIDED, True),
        (Reason.UNDECIDED, False),
        (Reason.UNREACHABLE, False),
        (Reason.NO_LEADER, False),
        (Reason.OVERLOADED, False),
        (Reason.SEQ_CONFLICT, False),
    }


def test_a_read_is_only_unavailable_and_a_local_one_needs_no_leader(client):
    client.agent("a").append(ops.set("/n", 1))
    failing = flaky(client, seed=1, rate=1)
    for _ in range(20):
        with pytest.raises(Unavailable):
            failing.agent("a").read(consistency=tallystick.Consistency.LOCAL)
    assert {each.error.reason for each in failing.injected} == {Reason.UNREACHABLE, Reason.OVERLOADED}
    assert flaky(client, seed=1, rate=1, errors=[Undecided, Conflict, StaleOwner]).agent("a").read().state == {"n": 1}


def test_a_write_without_condition_or_lease_is_never_refused(client):
    failing = flaky(client, seed=1, rate=1, errors=[Conflict, StaleOwner])
    assert failing.agent("a").append(ops.set("/n", 1)).seq == 1
    assert failing.injected == []


def test_an_undecided_write_names_the_key_with_which_it_happens_once(client):
    failing = flaky(client, seed=2, rate=1, errors=[Undecided])
    for number in range(8):
        with pytest.raises(Undecided) as raised:
            failing.agent("a").append(ops.append("/numbers", number))
        key = raised.value.metadata["idempotency_key"]
        again = client.agent("a").append(ops.append("/numbers", number), idempotency_key=key)
        assert again.replayed == failing.injected[-1].applied
    assert numbers(client) == list(range(8))


def test_a_conflict_has_the_true_end_of_the_log_and_leaves_the_state(client):
    client.agent("a").append(ops.set("/n", 1))
    failing = flaky(client, seed=1, rate=1, errors=[Conflict])
    with pytest.raises(Conflict) as raised:
        failing.agent("a").append(ops.set("/n", 2), expected_seq=1)
    seen = client.agent("a").read()
    assert (seen.seq, seen.state, raised.value.metadata["head_seq"]) == (2, {"n": 1}, "2")
    with pytest.raises(Conflict):  # the agent's own conflict is not listed
        failing.agent("a").append(ops.set("/n", 2), expected_seq=1)
    assert len(failing.injected) == 1


def test_a_stale_owner_has_really_lost_its_lease(client):
    agent = flaky(client, seed=1, rate=1, errors=[StaleOwner]).agent("a")
    with agent.lease() as lease:
        with pytest.raises(StaleOwner) as raised:
            agent.append(ops.append("/numbers", 1))
        assert lease.is_lost
    after = client.agent("a").describe_lease()
    assert raised.value.metadata == {"asked": "1", "epoch": "2", "holder": "flaky"}
    assert (after.epoch, after.is_held, numbers(client)) == (2, False, [])


def test_a_repeated_write_that_was_applied_keeps_its_lease(client):
    repeated = 0
    for seed in range(30):
        failing = flaky(client, seed=seed, rate=0.6, errors=[Undecided, StaleOwner])
        agent = failing.agent(f"a{seed}")
        with suppress(Undecided, StaleOwner), agent.lease() as lease:
            with suppress(Undecided):
                agent.append(ops.set("/n", 1), idempotency_key="k")
            if summary(failing) == [("Append", Undecided, Reason.UNDECIDED, True)]:
                repeated += 1
                for _ in range(5):
                    with suppress(Undecided):
                        assert agent.append(ops.set("/n", 1), idempotency_key="k").replayed
                assert client.agent(agent.name).describe_lease().epoch == lease.epoch
    assert repeated


def test_a_held_lease_is_raised_without_a_wait_and_acquired_with_one(client):
    failing = flaky(client, seed=1, rate=1, errors=[Conflict])
    with pytest.raises(Conflict) as raised, failing.agent("a").lease(wait_s=0):
        pass
    assert (raised.value.reason, raised.value.metadata["holder"]) == (Reason.LEASE_HELD, "flaky")
    with failing.agent("a").lease() as lease:
        assert lease.epoch == 3


def test_a_transaction_is_applied_whole_or_not_at_all(client):
    failing = flaky(client, seed=3, rate=0.7)
    for number in range(25):
        with suppress(TallystickError), failing.transaction() as team:
            team.agent("a").append(ops.append("/numbers", number))
            team.agent("b", expected_seq=client.agent("b").rehydrate().seq).append(ops.append("/numbers", number))
    assert numbers(client, "a") == numbers(client, "b")
    assert len(numbers(client)) == 25 - sum(not each.applied for each in failing.injected)
    assert {Conflict, Undecided} <= {type(each.error) for each in failing.injected}


def run_to_its_end(client, name, seed, pause_s=0.0):
    keys = {}

    @tallystick.step(name="send", once_per="number")
    def send(number, state, *, effect_key):
        time.sleep(pause_s)
        keys.setdefault(number, set()).add(effect_key)
        state.setdefault("numbers", []).append(number)

    def send_all(agent):
        for number in range(3):
            send(number)

    failing = flaky(client, seed=seed, rate=0.15)
    for _ in range(200):
        with suppress(Unavailable, Undecided, StaleOwner):
            failing.agent(name).run(send_all)
            break
    assert numbers(client, name) == [0, 1, 2]
    assert [len(each) for each in keys.values()] == [1, 1, 1]
    return summary(failing)


def test_runs_end_with_each_step_once_whatever_fails(client):
    injected = [each for seed in range(8) for each in run_to_its_end(client, f"a{seed}", seed)]
    assert {Undecided, Conflict, StaleOwner, Unavailable} <= {error for _, error, *_ in injected}
    assert {"AcquireLease", "BeginStep", "CompleteStep"} <= {call for call, *_ in injected}


def test_a_seed_repeats_its_errors_at_any_speed(client):
    first = run_to_its_end(client, "fast", 5)
    assert first == run_to_its_end(client, "slow", 5, pause_s=0.2)
    assert first != run_to_its_end(client, "other", 6)


def test_requests_of_timers_do_not_fail(client):
    failing = flaky(client, seed=1, rate=0)

    def wait(agent):
        failing._inner._calls._rate = 1
        time.sleep(1.3)  # longer than the time between two renewals, and between two checks for a pause
        failing._inner._calls._rate = 0

    failing.agent("a").run(wait, ttl_s=3)
    assert failing.injected == []


def test_a_renewal_by_the_agent_fails(client):
    with flaky(client, seed=1, rate=1, errors=[StaleOwner]).agent("a").lease() as lease, pytest.raises(StaleOwner):
        lease.renew()


def test_the_original_neither_fails_nor_is_closed(client):
    with flaky(client, seed=1, rate=0) as failing:
        failing.agent("a").append(ops.set("/n", 1))
    with pytest.raises(Unavailable, match="closed"):
        failing.agent("a").read()
    flaky(client, seed=1, rate=1)
    assert client.agent("a").read().state == {"n": 1}


async def test_an_asyncio_client_fails_in_all_its_parts_and_ends_with_the_original(folder):
    async with tallystick.connect(folder, namespace="parts") as client:
        failing = flaky(client, seed=1, rate=1, errors=[Unavailable])
        results = await asyncio.gather(
            failing.agent("a").append(ops.set("/n", 1)), failing.payloads.put(b"x"), return_exceptions=True
        )
        assert sorted(map(id, results)) == sorted(id(each.error) for each in failing.injected)
        parts = [part for part in vars(failing).values() if hasattr(part, "__dict__") and not isinstance(part, Calls)]
        assert not [part for part in parts if any(value is client._calls for value in vars(part).values())]
    with pytest.raises(Unavailable, match="closed"):
        await failing.agent("a").read()


@pytest.mark.parametrize(
    "options", [{"rate": 30}, {"rate": -0.1}, {"rate": float("nan")}, {"errors": []}, {"errors": [tallystick.Denied]}]
)
def test_wrong_options_are_refused(client, options):
    with pytest.raises(ValueError, match=next(iter(options))):
        flaky(client, seed=1, **options)
