"""A step gets the arguments that a plain call would, also once it remembers the form of the call."""

import inspect

import pytest

from tallystick.runs.parameters import Parameters


def mixed(a, /, b, c=3, *, d, e=5):
    return a, b, c, d, e


def with_filled(a, state, b=2, *, effect_key):
    return a, state, b, effect_key


def variadic(a, *rest, b=2, **more):
    return a, rest, b, more


@pytest.mark.parametrize(
    ("function", "args", "kwargs", "passed", "expected"),
    [
        (mixed, (1, 2), {"d": 4}, "abd", (1, 2, 3, 4, 5)),
        (mixed, (1,), {"e": 9, "d": 8, "b": 7}, "abde", (1, 7, 3, 8, 9)),
        (mixed, (1, 2, 6), {"d": 4}, "abcd", (1, 2, 6, 4, 5)),
        (with_filled, (1, 7), {}, "ab", (1, "S", 7, "K")),
        (with_filled, (), {"a": 1}, "a", (1, "S", 2, "K")),
        (variadic, (1,), {}, "a", (1, (), 2, {})),
        (variadic, (1, 5, 6), {"x": 7}, ["a", "more", "rest"], (1, (5, 6), 2, {"x": 7})),
    ],
)
def test_each_call_gets_its_arguments_in_the_order_of_the_signature(function, args, kwargs, passed, expected):
    parameters = Parameters(inspect.signature(function))
    for _ in range(2):
        arguments, names = parameters.bind(args, kwargs)
        assert [*arguments] == [*parameters.accepted.parameters]
        assert sorted(names) == [*passed]
        by_place, by_name = parameters.spread({**arguments, "state": "S", "effect_key": "K"})
        assert function(*by_place, **by_name) == expected


@pytest.mark.parametrize(("args", "kwargs"), [((1, 2), {}), ((1, 2), {"b": 2, "d": 4}), ((), {"a": 1, "b": 2, "d": 4})])
def test_arguments_that_do_not_fit_are_refused_each_time(args, kwargs):
    parameters = Parameters(inspect.signature(mixed))
    parameters.bind((1, 2), {"d": 4})
    for _ in range(2):
        with pytest.raises(TypeError):
            parameters.bind(args, kwargs)
