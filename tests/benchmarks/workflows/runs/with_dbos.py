"""The worker and the caller of DBOS. In the role "alone", the caller executes the workflows itself, without a queue."""

import asyncio
import sys
from concurrent.futures import ThreadPoolExecutor

from dbos import DBOS, DBOSClient

from tests.benchmarks.workflows.runs.roles import CALLERS, STEPS, TEXT, call, stay


@DBOS.step()
def small(number):
    return f"{number}{TEXT}"


@DBOS.workflow(name="flow")
def flow():
    return len({small(number) for number in range(STEPS)})


def launch(role, url):
    config = {"name": "bench", "system_database_url": url, "application_version": "1"}
    DBOS(config={**config, "enable_otlp": False, "log_level": "ERROR", "max_executor_threads": 100})
    DBOS.launch()
    if role == "worker":
        DBOS.register_queue("runs", polling_interval_sec=0.01, on_conflict="always_update")


async def main(role, url):
    pool, loop, waiting = ThreadPoolExecutor(CALLERS), asyncio.get_running_loop(), set()

    def through_queue(key):
        waiting.add(key)
        handle = client.enqueue({"workflow_name": "flow", "queue_name": "runs", "app_version": "1"})
        result = handle.get_result(polling_interval_sec=0.01 if len(waiting) == 1 else 0.1)
        waiting.remove(key)
        return result

    if role == "caller":
        client = DBOSClient(system_database_url=url, system_database_pool_size=10, use_listen_notify=True)
        await call(lambda key: loop.run_in_executor(pool, through_queue, key))
    else:
        await loop.run_in_executor(pool, launch, role, url)
        await (stay() if role == "worker" else call(lambda _: loop.run_in_executor(pool, flow)))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
