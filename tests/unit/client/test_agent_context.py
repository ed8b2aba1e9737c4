"""Which changes to the context of a framework's agent are noticed."""

import argparse
from types import SimpleNamespace

from tallystick.integrations._adapter.agent_context import snapshot

OF_PLAIN_RUN = SimpleNamespace(run=SimpleNamespace(execution=None, has_ended=False))


class Holder:
    def __init__(self, inner):
        self.inner = inner


def test_a_change_deep_within_the_programs_own_objects_is_noticed():
    context = Holder(Holder(Holder(items := [])))
    context.inner.outer = context
    before = snapshot(context, OF_PLAIN_RUN)
    items.append(1)
    after = snapshot(context, OF_PLAIN_RUN)
    assert (after.data == before.data, after.whole == before.whole) == (True, False)


def test_a_change_deep_within_a_library_is_not():
    context = Holder(Holder(parser := argparse.ArgumentParser()))
    before = snapshot(context, OF_PLAIN_RUN)
    parser.description = "another"
    assert snapshot(context, OF_PLAIN_RUN) == before
