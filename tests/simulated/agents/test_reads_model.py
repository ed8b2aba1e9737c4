"""Parts, many states and filtered checkpoints equal what a model makes of whole reads, with new and older nodes.

The limits are so small that pages, replays and searches end all the time.
"""

from __future__ import annotations

import contextlib
import itertools
import json
from copy import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tallystick import Compacted, Invalid, NotFound, Reason, Refused, ops
from tests.simulated.harness.reads import keep_only, listed, restart, run, until_error

SMALL_LIMITS = {
    "core.limits.PAGE_BYTES": 400,
    "storage.limits.REPLAY_BYTES": 2000,
    "storage.limits.REPLAYS_OF_A_LOG": 2,
    "storage.limits.REBUILT_AT_ONCE_BYTES": 1000,
    "storage.limits.PAGE_WORK_BYTES": 12_000,
    "storage.limits.CHECKPOINTS_EXAMINED": 2,
    "storage.state.snapshots._MIN_MUTATIONS": 5,
    "storage.state.replays._NEAR": 2,
}
MISSING = object()

values = st.sampled_from([0, 1, 1.0, True, None, "1", b"\x00\xff", [], [1], [True], {"k": 1}, {"k": True}, [0, 1, 2]])
paths = st.sampled_from(["", "/a", "/a/k", "/a/0", "/list", "/list/0", "/list/01", "/list/-", "/n", "/x~1y", "/"])
operations = st.one_of(
    st.builds(ops.set, st.sampled_from(["/a", "/a/k", "/x~1y", "/"]), values),
    st.builds(ops.append, st.just("/list"), values),
    st.builds(ops.delete, st.sampled_from(["/a", "/list/0"])),
    st.just(ops.increment("/n")),
)
metadata = st.dictionaries(st.sampled_from(["m", "x/y"]), values, max_size=2)
which = st.integers(0, 100)
steps = st.one_of(
    *[st.tuples(st.just("append"), which, st.lists(operations, min_size=1, max_size=8))] * 2,
    *[st.tuples(st.just("checkpoint"), which, st.lists(metadata, min_size=1, max_size=3))] * 2,
    st.tuples(st.just("fork"), which, which),
    st.tuples(st.sampled_from(["pin", "delete checkpoint", "compact", "copy"]), which, which),
    st.tuples(st.just("retain"), which, st.integers(1, 12)),
    st.tuples(st.just("restart"), which, st.none()),
)
selections = st.fixed_dictionaries({}, optional={"last": st.integers(0, 3)}).flatmap(
    lambda last: st.one_of(
        paths.map(lambda path: {"path": path, **last}),
        st.lists(paths, max_size=3).map(lambda some: {"paths": some, **last}),
    )
)
filters = st.fixed_dictionaries(
    {"newest_first": st.booleans()},
    optional={
        "before": which,
        "limit": st.integers(0, 5),
        "prefix": st.sampled_from(["even", "odd-1", "x"]),
        "where": st.dictionaries(st.sampled_from(["m", "x/y", "/m/k", "/m/0", "/x~1y"]), values, max_size=1),
    },
)


def at_path(value, path):
    for token in [each.replace("~1", "/") for each in path.split("/")[1:]]:
        if isinstance(value, list):
            value = {str(index): item for index, item in enumerate(value)}
        if not isinstance(value, dict) or token not in value:
            return MISSING
        value = value[token]
    return value


def part_of(state, path="", paths=None, last=None):
    if paths is not None:
        return {each: part for each in paths if (part := part_of(state, each, last=last)) is not MISSING}
    part = at_path(state, path)
    return part[::-1][:last][::-1] if isinstance(part, list) else part


def text(value):
    """Equal for equal JSON values."""
    return json.dumps(json.loads(json.dumps(value, default=repr), parse_int=float), sort_keys=True)


async def play(cluster, client, script):
    logs, numbers = [client.agent("a"), client.agent("b")], itertools.count()
    for log in logs:
        await log.append(ops.set("/first", log.name))
    for kind, index, argument in script:
        log = logs[index % len(logs)]
        if kind == "append":
            for operation in argument:
                with contextlib.suppress(Invalid):
                    await log.append(operation)
        elif kind == "checkpoint":
            for each, number in zip(argument, numbers, strict=False):
                await log.checkpoint(f"{'odd' if number % 2 else 'even'}-{number}", metadata=each)
        elif kind == "fork":
            with contextlib.suppress(Compacted):
                logs.append(await log.fork(f"b{len(logs)}", at=argument % ((await log.read()).seq + 1)))
        elif kind in ("pin", "delete checkpoint") and (taken := await listed(log.checkpoints())):
            with contextlib.suppress(Refused):
                await (log.pin if kind == "pin" else log.delete_checkpoint)(taken[argument % len(taken)].name)
        elif kind == "compact":
            await log.compact(before=argument % ((await log.read()).seq + 1))
        elif kind == "copy" and (await log.read()).seq:
            logs.append(await log.copy_to(f"copy{len(logs)}"))
        elif kind == "retain":
            await keep_only(client, argument)
        elif kind == "restart":
            await restart(cluster)
        await until_error(log.states(at=[index % 10]))  # leaves a replay that later steps make outdated
    return logs


async def check_states(log, selection, order):
    points = [*range((await log.read()).seq + 2), *[each.name async for each in log.checkpoints()], "unknown"]
    wanted = {}
    for point in points:
        try:
            whole = await log.read(**{"seq" if isinstance(point, int) else "checkpoint": point})
            part = part_of(whole.state, **selection)
            wanted[point] = Reason.PATH_NOT_FOUND if part is MISSING else replace(whole, state=part)
        except (NotFound, Compacted) as error:
            wanted[point] = error.reason
    readable = [point for point in points if not isinstance(wanted[point], Reason)]
    for at in (readable[::-1], readable, order.sample(readable, len(readable))):
        assert repr_of(await listed(log.states(at=at, **selection))) == repr_of(wanted[point] for point in at)
    for point in [point for point in points if point not in readable][:3]:
        found = await until_error(log.states(at=[*readable[:2], point, *readable], **selection))
        assert found == ([wanted[each] for each in readable[:2]], wanted[point])
    head = wanted[(await log.read()).seq]
    assert head is Reason.PATH_NOT_FOUND or await log.read(**selection) == head


def repr_of(snapshots):
    return [(each, text(each.state)) for each in snapshots]


async def check_checkpoints(log, newest_first, before=None, limit=None, prefix="", where=None):
    wanted = await listed(log.checkpoints())
    if before is not None and wanted:
        wanted, before = wanted[: before % len(wanted)], wanted[before % len(wanted)].name
    else:
        before = None
    for key, value in (where or {}).items():
        path = key if key.startswith("/") else "/" + key.replace("/", "~1")
        wanted = [each for each in wanted if text(at_path(each.metadata, path)) == text(value)]
    wanted = [each for each in wanted if each.name.startswith(prefix)]
    found = log.checkpoints(newest_first=newest_first, before=before, limit=limit, prefix=prefix, where=where)
    assert await listed(found) == (wanted[::-1] if newest_first else wanted)[:limit]


async def check_listing(client, selection):
    wanted = []
    for name in [each.name async for each in client.agents()]:
        whole = await client.agent(name).read()
        part = part_of(whole.state, **selection)
        if part is not MISSING and (part or not selection.get("paths")):
            wanted.append((name, part, whole.seq, whole.hash, whole.time_unix_ms, whole.revision))
    found = await listed(client.states(**selection))
    assert [(x.name, x.state, x.seq, x.hash, x.time_unix_ms, x.revision) for x in found] == wanted


@pytest.mark.long
@settings(max_examples=25, deadline=None)
@given(
    script=st.lists(steps, min_size=8, max_size=25),
    selection=selections,
    searches=st.lists(filters, min_size=4, max_size=6),
    order=st.randoms(use_true_random=True),
)
def test_reads_equal_the_model(script, selection, searches, order):
    async def scenario(cluster, client):
        for log in await play(cluster, client, script):
            await check_states(log, {}, order)
            await check_states(log, selection, order)
            for search in searches:
                await check_checkpoints(log, **search)
        await check_listing(client, selection)

    with pytest.MonkeyPatch.context() as monkeypatch:
        for name, value in SMALL_LIMITS.items():
            monkeypatch.setattr(f"tallystick_node.{name}", value)
        run(scenario)
