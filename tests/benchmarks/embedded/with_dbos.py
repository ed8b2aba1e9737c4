"""Runs of steps with DBOS on SQLite."""

import os

from dbos import DBOS, SetWorkflowID

from tests.benchmarks.embedded.work import TEXT, new_name, serve_steps


@DBOS.step()
def answer(number):
    return f"{number}{TEXT}"


@DBOS.workflow()
def answers(count):
    return len({answer(number) for number in range(count)})


def run(count):
    with SetWorkflowID(new_name()):
        assert answers(count) == count


def main(folder):
    config = {"name": "bench", "system_database_url": f"sqlite:///{folder}.db", "application_version": "1"}
    DBOS(config={**config, "enable_otlp": False, "log_level": "ERROR"})
    DBOS.launch()
    serve_steps(run)
    os._exit(0)  # An orderly end would wait for its pollers.
