"""A worker of DBOS. Its arguments are the address of the database, and the seconds between two polls of its queue."""

import os
import signal
import sys
import time

from dbos import DBOS

from tests.benchmarks.workflows.work import READY, pauses_s, report


@DBOS.step()
def mark(key):
    report(key)


@DBOS.step()
def talk(duration_s):
    for pause_s in pauses_s(duration_s):
        time.sleep(pause_s)
        DBOS.write_stream("output", time.monotonic())


@DBOS.workflow(name="one_step")
def one_step(key):
    mark(key)


@DBOS.workflow(name="stream")
def stream(duration_s):
    talk(duration_s)
    DBOS.close_stream("output")


def main(url, poll_s):
    config = {"name": "bench", "system_database_url": url, "application_version": "1", "executor_id": str(os.getpid())}
    DBOS(config={**config, "enable_otlp": False, "log_level": "ERROR", "max_executor_threads": 200})
    DBOS.launch()
    DBOS.register_queue("runs", polling_interval_sec=float(poll_s), on_conflict="always_update")
    report(READY)
    signal.pause()


if __name__ == "__main__":
    main(*sys.argv[1:])
