"""The worker and the caller of Restate. The caller writes HTTP itself, since httpx takes more CPU than the server."""

import asyncio
import json
import sys

import restate
from hypercorn.asyncio import serve
from hypercorn.config import Config

from tests.benchmarks.workflows.runs.roles import STEPS, TEXT, call, stay

flow = restate.Workflow("flow")


async def small(number: int) -> str:
    return f"{number}{TEXT}"


@flow.main()
async def run(context: restate.WorkflowContext) -> int:
    return len({await context.run_typed("small", small, number=number) for number in range(STEPS)})


async def main(role, address):
    idle = []

    async def post(key):
        reader, writer = idle.pop() if idle else await asyncio.open_connection(*address.split(":"))
        writer.write(f"POST /flow/{key}/run HTTP/1.1\r\nHost: {address}\r\nContent-Length: 0\r\n\r\n".encode())
        head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
        body = await reader.readexactly(int(head.split("content-length:")[1].split()[0]))
        idle.append((reader, writer))
        return json.loads(body)

    if role == "worker":
        config = Config()
        config.bind, config.loglevel = [address], "ERROR"
        config.h2_max_concurrent_streams = config.keep_alive_max_requests = config.keep_alive_timeout = 2**31 - 1
        await serve(restate.app([flow]), config, shutdown_trigger=stay)
    else:
        await call(post)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
