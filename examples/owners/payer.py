"""Pays each invoice once, using a lease and steps: `python payer.py ENDPOINTS NAME LEDGER`.

Prints its progress, one line each: `owner EPOCH`, `paying N`, `paid N`, `stale`, `done`. The ledger is an append-only
file that simulates a bank, which accepts one payment per idempotency key.
"""

import asyncio
import json
import os
import sys
from pathlib import Path
from typing import Final

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # allows running this file as a script

import tallystick

INVOICES: Final = 8
AGENT: Final = "payer"
NAMESPACE: Final = "owners"
TTL_S: Final = 2.0
WAIT_S: Final = 60.0
STALE: Final = 3
"""The exit code of a payer that lost its lease."""

_PAYMENT_S: Final = 0.2


def pay(ledger: Path, number: int, payer: str, effect_key: str) -> str:
    """Make a payment and return its receipt. Repeating a key does not pay again."""
    known = [json.loads(line) for line in ledger.read_text().splitlines()] if ledger.exists() else []
    if not any(entry["key"] == effect_key for entry in known):
        with ledger.open("a") as file:
            file.write(json.dumps({"invoice": number, "key": effect_key, "by": payer}) + "\n")
            file.flush()
            os.fsync(file.fileno())
    return f"receipt {effect_key[:8]}"


async def work(endpoints: str, payer: str, ledger: Path) -> None:
    """Wait for the lease, then pay the unpaid invoices."""
    async with tallystick.connect(endpoints, namespace=NAMESPACE, actor=payer) as client:
        agent = client.agent(AGENT)
        async with agent.lease(ttl_s=TTL_S, wait_s=WAIT_S) as lease:
            report(f"owner {lease.epoch}")
            for number in range(INVOICES):
                report(f"paying {number}")
                await agent.step(f"pay-{number}", pay, ledger, number, payer, on_ambiguous="retry")
                await agent.append(tallystick.ops.set(f"/paid/{number}", payer), cause=f"tool:pay#{number}")
                report(f"paid {number}")
                await asyncio.sleep(_PAYMENT_S)  # simulate a slow payment
    report("done")


def report(line: str) -> None:
    """Print a progress line for the parent process."""
    print(line, flush=True)


def main() -> int:
    """Run the payer and return the exit code."""
    endpoints, payer, ledger = sys.argv[1:4]
    try:
        asyncio.run(work(endpoints, payer, Path(ledger)))
    except tallystick.StaleOwner:
        report("stale")
        return STALE
    return 0


if __name__ == "__main__":
    sys.exit(main())
