"""The arguments of a `Policy`, and the names that it gives to users."""

from uuid import UUID

import pytest

import tallystick
from tallystick.http import Policy
from tallystick.runs.questions import is_asked_by_tallystick
from tallystick_node.core.checks import check_name


@tallystick.workflow
async def with_any_arguments(agent, text, *more, **options): ...


@tallystick.workflow
async def with_one_argument(agent, text): ...


def policy(**options):
    return Policy(**{"user": lambda request: "ann", "agents": "chat/{user}/", **options})


def test_no_user_owns_the_agents_of_another():
    users = [
        "ann",
        "Ann",
        "anna",
        "ann/x",
        "ann@2Fx",
        "auth0|1",
        "..",
        "{user}",
        "é",
        "x" * 300,
        "x" * 301,
        0,
        UUID(int=1),
    ]
    prefixes = [policy().prefix_of(user) for user in users]
    for prefix in prefixes:
        check_name("agent", f"{prefix}{UUID(int=1)}")
        assert sum(other.startswith(prefix) for other in prefixes) == 1


@pytest.mark.parametrize("user", [False, object(), {}, None])
def test_an_object_is_not_the_id_of_a_user(user):
    with pytest.raises(TypeError, match="id of a user"):
        policy().prefix_of(user)


@pytest.mark.parametrize(
    "options",
    [
        *({"agents": each} for each in ("chat/", "chat/{user}", "{user}/", "chat{user}/", "chat/{user}/{other}/")),
        {"start": [with_one_argument]},
        {"start": {with_one_argument: "text"}},
        {"start": {with_one_argument: ["txet"]}},
        {"start": {policy: []}},
        {"cancel": "turn"},
        {"answer": True},
        {"send": "no"},
        {"max_open_runs": 0},
    ],
)
def test_an_unclear_policy_is_refused(options):
    with pytest.raises((TypeError, ValueError), match=r"must be|Policy|no parameter"):
        policy(**options)


def test_only_the_named_parameters_can_be_set():
    may_start = policy(start={with_any_arguments: ["text", "tone"], "by_name": ["text"]}).may_start
    assert may_start("with_any_arguments", {"args": [1], "kwargs": {"tone": 1}})
    assert may_start("by_name", {"kwargs": {"text": 1}})
    assert not may_start("by_name", {"args": [1]})
    for arguments in ({"args": [1, 2]}, {"kwargs": {"other": 1}}, {"kwargs": ["text"]}, None):
        assert not may_start("with_any_arguments", arguments)


@pytest.mark.parametrize("why", ["failed: TimeoutError: lost", "was started by w at 9:00 and has no recorded result"])
def test_the_questions_that_released_workers_store_about_a_step_are_recognized(why):
    assert is_asked_by_tallystick(
        tallystick.Question("q", "a", "main", "r", f"Did pay:7 happen? step 'once::pay:7' {why}")
    )
