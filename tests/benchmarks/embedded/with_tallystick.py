"""Runs of steps with Tallystick."""

import tallystick
from tests.benchmarks.embedded.work import TEXT, new_name, serve_steps


@tallystick.step
def answer(number):
    return f"{number}{TEXT}"


def answers(_agent, count):
    return len({answer(number) for number in range(count)})


def main(folder):
    with tallystick.sync.connect(folder) as client:

        def run(count):
            assert client.agent(new_name()).run(answers, count) == count

        serve_steps(run)
