"""The lease of a worker: one command renews the leases of all its runs. Each of them still ends by itself."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from msgspec import Struct

from tallystick._common.call_limits import RUNS_RENEWED
from tallystick.errors import Invalid
from tallystick_node.core import checks, leases
from tallystick_node.core.leases import LeaseRecord
from tallystick_node.core.types import MAIN, Applied, Target
from tallystick_node.core.workflows.records import Work, check_numbers

if TYPE_CHECKING:
    from tallystick_node.core.state_machine import Tables


class RenewRuns(Struct, frozen=True):
    """Renew the leases of runs, each with its epoch. `prefix` and `agent` are as in `Work`."""

    time_unix_ms: int
    namespace: str
    prefix: str
    agent: str
    numbers: tuple[int, ...]
    epochs: tuple[int, ...]

    def check(self) -> None:
        checks.check_target(Target(self.namespace, self.agent or self.prefix or MAIN))
        checks.check_count("numbers", len(self.numbers), RUNS_RENEWED)
        check_numbers(numbers=max(self.numbers, default=0))
        if len(self.epochs) != len(self.numbers):
            raise Invalid("epochs needs one number for each run", metadata={"field": "epochs"})


class RunsRenewed(NamedTuple):
    """The leases that were renewed, and the numbers of the other runs."""

    records: tuple[LeaseRecord, ...]
    lost: tuple[int, ...]


def renew(tables: Tables, command: RenewRuns) -> Applied:
    work, records, lost = Work(command.namespace, (), command.prefix, command.agent), [], []
    for number, epoch in zip(command.numbers, command.epochs, strict=True):
        run = tables.workflows.run_numbered(number) if tables.workflows.exist else None
        lease = None if run is None or not work.covers(run) else tables.leases.lease(run.target)
        if lease is not None and lease.is_held and lease.epoch == epoch:
            records.append(leases.renewed(tables, lease))
        else:
            lost.append(number)
    return Applied(RunsRenewed(tuple(records), tuple(lost)))
