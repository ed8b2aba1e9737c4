"""The order of the names in `once_per` is part of what identifies an effect."""

import pytest

import tallystick
from tests.simulated.workflows.harness import simulated

pytestmark = pytest.mark.slow


def course_of(once_per, granted):
    @tallystick.step(name="grant_course", once_per=once_per)
    async def grant(user, course, *, effect_key):
        granted.append((user, course))

    @tallystick.workflow(name="enroll")
    async def enroll(_agent, user, course, *, only_asks=False):
        return await (grant.done(user, course) if only_asks else grant(user, course))

    return enroll


def test_a_set_is_refused():
    with pytest.raises(tallystick.Invalid, match="has a set as once_per"):
        course_of({"user", "course"}, [])


@pytest.mark.parametrize("only_asks", [False, True])
@pytest.mark.parametrize("values", [(1, 2), (2, 1)])
@simulated()
async def test_another_order_neither_repeats_nor_skips_an_effect(cluster, client, values, only_asks):
    agent, granted = client.agent("school"), []
    await agent.run(course_of(["user", "course"], granted), 1, 2)
    with pytest.raises(tallystick.Invalid, match=r"has happened with once_per=\['user', 'course'\]"):
        await agent.run(course_of(["course", "user"], granted), *values, only_asks=only_asks)
    await agent.run(course_of(["user", "course"], granted), *values)
    assert granted == [*dict.fromkeys([(1, 2), values])]
