"""Which stored calls count as unasked in the parallel tasks of a graph."""

from types import SimpleNamespace

from tallystick.runs.origin import Origin
from tallystick.runs.identity import call_name
from tallystick.runs.log import EarlierStep
from tallystick.runs.scope import Caller, Scope
from tallystick.runs.history import StoredCalls


def inside(outer, *names):
    for name in names:
        outer = Scope(None, name, Caller(outer, is_thread=False, handling=None))
    return outer


def origin_in(scope):
    return Origin(outer=",".join(each.id for each in scope.chain[1:]))


async def test_a_call_that_another_task_replays_while_its_origin_is_read_is_not_unasked():
    async def causes(_seqs):
        replaying.record_call(name)
        stored.add_inner(name, origin_in(replaying))
        return {1: origin_in(inside(root, "first tasks", "one")).cause}

    root, name = Scope(None), call_name("run::token:00000000", "shop.pay", "0" * 16, 1)
    root.record_call("first tasks")
    replaying, other = inside(root, "second tasks", "one"), inside(root, "second tasks", "other")
    stored = StoredCalls(SimpleNamespace(causes=causes))
    stored.load([EarlierStep(name, is_completed=True, begun_seq=1, ended_seq=2, begun_unix_ms=0)])
    assert await stored.unasked(other, "shop.pay") == []
