"""`python -m tests.chaos.worker_process`: a worker of the chaos test, which writes what it sees to a file."""

from __future__ import annotations

import argparse
import asyncio
import json
import signal
import time
from pathlib import Path
from typing import Final

import tallystick
from tests.seeds.workflows.jobs import WITNESS, WORKFLOWS, Fact, Witness
from tests.seeds.workflows.teams import TEAM_WORKFLOWS
from tests.seeds.workflows.users import NAMESPACE

TTL_S: Final = 2.0


async def _work(endpoints: list[str], facts: Path, tls: tallystick.TLS | None) -> None:
    stops = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stops.set)
    with facts.open("ab", buffering=0) as file:

        def report(fact: Fact) -> None:
            file.write(json.dumps(fact).encode() + b"\n")

        WITNESS.set(Witness(facts.stem, time.time, report))
        async with (
            tallystick.connect(endpoints, namespace=NAMESPACE, actor=facts.stem, tls=tls) as client,
            client.worker(*WORKFLOWS, *TEAM_WORKFLOWS, concurrency=3, ttl_s=TTL_S, grace_s=1.0),
        ):
            await stops.wait()


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("facts", type=Path, help="the file for the reports; its name is that of the worker")
    parser.add_argument("endpoints", nargs="+")
    parser.add_argument("--tls", nargs=3, type=Path, metavar=("CA", "CERTIFICATE", "KEY"))
    given = parser.parse_args()
    tls = given.tls and tallystick.TLS(ca=given.tls[0], cert=given.tls[1], key=given.tls[2])
    asyncio.run(_work(given.endpoints, given.facts, tls))
