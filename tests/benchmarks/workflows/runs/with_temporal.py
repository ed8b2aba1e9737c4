"""The worker and the caller of Temporal. They use local activities, which are nearest to steps and the fastest kind."""

import asyncio
import sys
from datetime import timedelta

from temporalio import activity, workflow
from temporalio.client import Client
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

from tests.benchmarks.workflows.runs.roles import STEPS, TEXT, call, stay


@activity.defn
async def small(number: int) -> str:
    return f"{number}{TEXT}"


@workflow.defn(name="flow")
class Flow:
    @workflow.run
    async def run(self) -> int:
        execute, limit = workflow.execute_local_activity, timedelta(seconds=60)
        return len({await execute(small, number, start_to_close_timeout=limit) for number in range(STEPS)})


async def main(role, address):
    client, runner = await Client.connect(address), UnsandboxedWorkflowRunner()
    if role == "worker":
        async with Worker(client, task_queue="runs", workflows=[Flow], activities=[small], workflow_runner=runner):
            await stay()
    else:
        await call(lambda key: client.execute_workflow("flow", id=key, task_queue="runs"))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
