"""Static tokens on real nodes: their port, their rotation, and the command line."""

import asyncio
import json
import pathlib
import time

import pytest
import pytest_asyncio

import tallystick
import tallystick.sync
from tallystick import TLS, Consistency, Denied, MutationEvent, Reason, Unavailable, ops
from tallystick.testing import LocalCluster, eventually
from tests.cluster.harness.access import AccessCluster, grant
from tests.cluster.harness.tokens import command, entries, new_token, replace_file

pytestmark = pytest.mark.asyncio(loop_scope="module")

ANN = grant("ann", ["read", "write"], "*")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def access_cluster(tmp_path_factory):
    async with AccessCluster(tmp_path_factory.mktemp("tokens"), token_ports=True, proxied=True) as running:
        yield running


@pytest_asyncio.fixture(loop_scope="module")
async def cluster(access_cluster):
    return await access_cluster.begin()


@pytest_asyncio.fixture(loop_scope="module")
async def unproxied(tmp_path):
    """Proxies run on the test's event loop, and stop with it."""
    async with AccessCluster(tmp_path / "one", node_ids=["a"], token_ports=True, contexts=False) as running:
        yield running


async def test_a_token_is_the_identity_and_the_client_keeps_its_addresses(cluster):
    token = new_token("ann")
    await cluster.set_rules(ANN, grant("ann", "status"), tokens=entries(token))
    follower = cluster.others(await cluster.wait_for_leader())[0]
    async with cluster.connect_with(token.text, nodes=[follower], actor="boss") as client:
        for number in range(20):
            await client.agent("a").append(ops.set("/n", number))
        assert {each.actor async for each in client.agent("a").log()} == {"ann"}
        assert (await client.access.whoami()).name == "ann"
        assert [each.status.node_id for each in await client.statuses()] == [follower]
        assert client.endpoints == (cluster.token_endpoint(follower),)
        assert token.text not in repr(client)


@pytest.mark.parametrize("mode", ["off", "log", "enforce"])
async def test_invalid_tokens_are_refused_in_each_mode(cluster, mode):
    good, expired, revoked = new_token("ann"), new_token("ann", -1), new_token("ann")
    await cluster.set_rules(ANN, mode=mode, tokens=entries(good, expired))
    mistyped = good.text[:-1] + ("A" if good.text[-1] != "A" else "B")
    cases = {None: "none", expired.text: "expired", revoked.text: "unknown", mistyped: "unknown", "x": "unknown"}
    for text, why in cases.items():
        async with cluster.connect_with(text) as client:
            with pytest.raises(Denied) as refused:
                await client.agent("a").append(ops.set("/n", 1))
        assert (refused.value.reason, refused.value.metadata["why"]) == (Reason.UNAUTHENTICATED, why)
        assert good.text[13:-1] not in f"{refused.value!r}{refused.value.metadata}"
    logs = "".join(node.plan.log_file.read_text() for node in cluster.nodes.values())
    assert not any(token.text[13:-1] in logs for token in (good, expired, revoked))


@pytest.mark.long
async def test_a_node_that_is_behind_does_not_refuse_a_new_token_for_good(cluster):
    await cluster.set_rules(ANN)
    leader, token = await cluster.wait_for_leader(), new_token("ann")
    behind = cluster.others(leader)[0]
    cluster.isolate(behind)
    async with cluster.connect(nodes=[leader]) as admin:
        rules = await admin.access.get()
        await admin.access.set({**rules.document, "tokens": entries(token)}, expected=rules.revision)
    async with cluster.connect_with(token.text, nodes=[behind], timeout_s=3) as client:
        with pytest.raises(Unavailable):
            await client.agent("a").read(consistency=Consistency.LOCAL)
        with pytest.raises((Unavailable, tallystick.Undecided)):
            await client.agent("a").append(ops.set("/n", 1))
        writing = asyncio.gather(*(client.agent(f"a{n}").append(ops.set("/n", 1), timeout_s=30) for n in range(8)))
        cluster.heal()
        await writing


async def test_a_function_is_called_again_once_for_a_refusal(cluster):
    token, given = new_token("ann"), []
    await cluster.set_rules(ANN, tokens=entries(token))

    def invalid():
        given.append(new_token("ann").text if len(given) < 2 else token.text)
        return given[-1]

    async with cluster.connect_with(invalid) as client:
        with pytest.raises(Denied):
            await client.agent("a").append(ops.set("/n", 1))
        assert len(given) == 2
        await asyncio.gather(*(client.agent(f"a{n}").append(ops.set("/n", 1)) for n in range(30)))
        assert len(given) == 3


@pytest.mark.long
@pytest.mark.parametrize("source", ["file", "function"])
async def test_rotation_under_load_loses_nothing(cluster, tmp_path, source):
    tokens, file = [new_token("ann") for _ in range(4)], tmp_path / "ann.token"
    await cluster.set_rules(ANN, tokens=entries(*tokens))
    replace_file(file, tokens[0].text)
    written, seen, is_done = dict.fromkeys(("one", "two", "piped", "edits"), 0), [], False

    async def write(name, append):
        while not is_done:
            await append()
            written[name] += 1
            await asyncio.sleep(0.01)

    async def follow(after):
        async for event in client.watch(after=after):
            if isinstance(event, MutationEvent):
                seen.append((event.agent, event.mutation.seq))  # noqa: PERF401 - read while it grows

    async def edit():
        plan.map("tasks")[str(written["edits"])] = 1

    async def progress():
        before, events = dict(written), len(seen)

        async def has_moved():
            return all(written[name] > before[name] + 5 for name in written) and len(seen) > events

        await eventually(has_moved, within_s=60, what="all writers and the watch going on")

    add = ops.increment("/n", 1)
    async with cluster.connect_with(file if source == "file" else file.read_text) as client:
        start = (await client.agent("start").append(add)).revision
        async with client.context("plan") as plan, asyncio.TaskGroup() as group:
            watching = group.create_task(follow(start))
            async with client.agent("piped").stream() as stream:
                writers = [group.create_task(write(n, lambda n=n: client.agent(n).append(add))) for n in ("one", "two")]
                writers += [group.create_task(write("piped", lambda: stream.append(add)))]
                writers += [group.create_task(write("edits", edit))]
                for at in range(1, len(tokens)):
                    await progress()
                    replace_file(file, tokens[at].text)
                    async with cluster.connect() as admin:
                        rules = await admin.access.get()
                        document = {**rules.document, "tokens": entries(*tokens[at:])}
                        await admin.access.set(document, expected=rules.revision)
                await progress()
                is_done = True
                await asyncio.gather(*writers)
            edits = written.pop("edits")
            assert len((await client.stored_context("plan").show(after=await plan.flush()))["tasks"]) == edits
            expected = sorted((name, seq + 1) for name, count in written.items() for seq in range(count))

            async def has_all():
                return len(seen) >= len(expected)

            await eventually(has_all, within_s=30, what="all events")
            watching.cancel()
        assert sorted(seen) == expected
        assert {name: (await client.agent(name).read()).state["n"] for name in written} == written


@pytest.mark.long
async def test_a_step_that_blocks_the_event_loop_keeps_its_lease_through_a_rotation(unproxied, tmp_path):
    old, new, file = new_token("ann", 6), new_token("ann"), tmp_path / "token"
    await unproxied.set_rules(ANN, tokens=entries(old, new))
    file.write_text(old.text)

    def train():
        file.write_text(new.text)
        time.sleep(max(0, old.stored.expires_unix_ms / 1000 - time.time()) + 4)
        return "trained"

    async with unproxied.connect_with(file.read_text) as client:
        agent = client.agent("trainer")
        async with agent.lease(ttl_s=3) as lease:
            assert await agent.step("train", train) == "trained"
            assert (lease.is_held, lease.epoch) == (True, 1)


async def test_a_function_that_fails_is_called_again(cluster):
    token = new_token("ann")
    await cluster.set_rules(tokens=entries(token))
    results = [OSError(), OSError(), token.text]

    def fetch():
        if isinstance(result := results.pop(0), Exception):
            raise result
        return result

    async with cluster.connect_with(fetch) as client:
        assert (await client.access.whoami()).name == "ann"


@pytest.mark.long
async def test_the_test_kit_makes_certificates_and_tokens():
    def use():
        with LocalCluster(1, token_ports=True).sync() as local, local.connect() as admin:
            token, tls = local.new_token("planner"), TLS(ca=local.ca_file)
            local.add_node("b")
            with tallystick.sync.connect(local.token_endpoint("a"), tls=tls, token=token) as client:
                return admin.access.whoami().name, client.access.whoami().name

    assert await asyncio.to_thread(use) == ("admin", "planner")


async def test_a_watch_ends_when_its_token_expires(cluster):
    token = new_token("ann", 6)
    await cluster.set_rules(ANN, tokens=entries(token))
    async with cluster.connect_with(token.text) as client, asyncio.timeout(30):
        with pytest.raises(Denied, match="expired"):
            await anext(client.watch())
    assert time.time() * 1000 > token.stored.expires_unix_ms - 500


async def test_a_changed_file_is_used_without_a_refusal(cluster, tmp_path):
    ann, bob, file = new_token("ann"), new_token("bob"), tmp_path / "token"
    await cluster.set_rules(tokens=entries(ann, bob))
    file.write_text(ann.text)

    def use():
        tls = TLS(ca=cluster.certs / "ca.pem")
        with tallystick.sync.connect(cluster.token_endpoint("a"), tls=tls, token=file) as client:
            assert client.access.whoami().name == "ann"
            file.write_text(f"{bob.text}\r\n", encoding="utf-16")
            ends_s = time.monotonic() + 30
            while client.access.whoami().name != "bob":
                assert time.monotonic() < ends_s
                time.sleep(0.1)

    await asyncio.to_thread(use)


@pytest.mark.long
async def test_the_command_makes_a_token_that_commands_and_its_line_of_python_use(cluster, tmp_path, monkeypatch):
    await cluster.set_rules(ANN, grant("ann", ["status", "backup"]))
    cert, key = cluster.certificate("client")
    ca = cluster.certs / "ca.pem"
    admin = {"ENDPOINTS": cluster.endpoint("a"), "TLS_CA": ca, "TLS_CERT": cert, "TLS_KEY": key}
    code, out, err = await command("access", "token", "ann", "--days", "2", **admin)
    assert code == 0, err
    assert out.strip() not in err
    (tmp_path / "agent.token").write_text(out)
    monkeypatch.chdir(tmp_path)
    names = {"tallystick": tallystick, "pathlib": pathlib}
    line = next(line.strip() for line in err.splitlines() if "connect(" in line)
    exec(line.replace("HOST:TOKEN_PORT", cluster.token_endpoint("b")), names)  # noqa: S102
    async with names["client"] as client:
        assert (await client.access.whoami()).name == "ann"
    async with cluster.connect() as client:
        (stored,) = (await client.access.get()).document["tokens"].values()
    assert stored["expires_unix_ms"] / 1000 - time.time() == pytest.approx(2 * 86400, abs=600)
    assert out.strip() not in json.dumps(stored)

    ann = {"ENDPOINTS": ",".join(map(cluster.token_endpoint, "abc")), "TLS_CA": ca, "TOKEN_FILE": "agent.token"}
    for arguments in (["status"], ["backup", "copy.backup"]):
        code, _, err = await command(*arguments, **ann)
        assert code == 0, err
    code, _, err = await command("status", **{**ann, "TOKEN_FILE": out.strip()})
    assert code != 0
    assert "not a path" in err
    assert out.strip() not in err
