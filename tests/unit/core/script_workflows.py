"""The commands of workflows in the scripts of `test_database_scripts.py`. Times are milliseconds after the start.

`start AGENT ID [delay=MS] [limit=MS] [busy=reject|interrupt] [parent=NUMBER]`; `claim KEY`; `cancel AGENT ID
[force=1]`; `retry AGENT ID`; `send AGENT KEY`; `schedule AGENT DUE`; `fire AGENT DUE NEXT`; `remove BEFORE`. For the
run that has an agent's turn: `suspend AGENT [until=MS] [message=1] [run=NUMBER] [contexts=NAME,...]`;
`end AGENT STATUS`; `expire AGENT`. `wake CONTEXT [ns=NAMESPACE]` wakes the runs that wait for a value in a context.
`renew PREFIX NUMBER:EPOCH ...` renews runs for a worker with that prefix, and shows which are lost.
`return NUMBER:EPOCH ...` takes runs back that have not reached their worker.
Each command takes `now=MS`, and is followed by all runs as they are after it.
"""

from __future__ import annotations

from tallystick_node.core.leases import ExpireLease
from tallystick_node.core.types import Refusal
from tallystick_node.core.workflows import conditions, inbox, renewals, returns, runs, schedules
from tallystick_node.core.workflows.records import RunStatus
from tallystick_node.encoding.commands import decode_commands, encode_command
from tallystick_node.storage.state.run_listings import RunFilter
from tests.unit.storage.state.helpers import START_MS, apply_each, target

VERBS = set("start claim push renew return cancel retry send schedule fire remove suspend end expire wake".split())  # noqa: SIM905


def run_line(database, verb, words, options):
    rows = database.reads.workflows
    (applied,) = apply_each(database, *decode_commands(encode_command(command_of(rows, verb, words, options))))
    outcome = applied.outcome
    if isinstance(outcome, Refusal):
        return f"{outcome.reason}: {outcome.message}"
    if isinstance(outcome, renewals.RunsRenewed):
        return f"renewed {[(each.target.agent, each.mark) for each in outcome.records]}, lost {list(outcome.lost)}"
    listed, _ = rows.listed(RunFilter("demo"), 0, 100)
    return "; ".join(map(describe, reversed(listed))) or "no runs"


def command_of(rows, verb, words, options):
    def number(name):
        return int(options.get(name, 0))

    def time(text):
        return 0 if text is None else START_MS + int(text)

    now, of, rest = START_MS + number("now"), target(words[0]), words[1:]
    turn = next(((run.number, run.epoch) for run in rows.unended(of, 1)), (0, 0))
    busy, awaited = runs.IfBusy[options.get("busy", "queue").upper()], (number("run"),) if "run" in options else ()
    values = tuple(condition_on(name) for name in options.get("contexts", "").split(",") if name)
    makers = {
        "start": lambda: runs.StartRun(
            now, of, rest[0], "w", b"[]", time(options.get("delay")), number("limit"), busy, number("parent")
        ),
        "claim": lambda: runs.ClaimRuns(now, "demo", ("w",), (1,), "", "", "worker", words[0], 1000, 10),
        "push": lambda: runs.ClaimRuns(
            now, "demo", ("w",), (1,), "", "", "worker", words[0], 1000, 10, starts=tuple(map(full_id_of, rest))
        ),
        "renew": lambda: renewals.RenewRuns(now, "demo", words[0], "", *numbers_and_epochs(rest)),
        "return": lambda: returns.ReturnRuns(now, *numbers_and_epochs(words)),
        "cancel": lambda: runs.CancelRun(now, of, rest[0], "force" in options),
        "retry": lambda: runs.RetryRun(now, of, rest[0], 0),
        "send": lambda: inbox.SendMessage(now, of, rest[0], b"1"),
        "schedule": lambda: schedules.SetSchedule(now, of, "s", "w", b"[]", "@daily", "", time(rest[0])),
        "fire": lambda: schedules.FireSchedule(now, of, "s", time(rest[0]), time(rest[1])),
        "remove": lambda: runs.RemoveEndedRuns(now, time(words[0]), time(words[0])),
        "suspend": lambda: runs.SuspendRun(
            now, of, *turn, time(options.get("until")), "message" in options, (), awaited, conditions=values
        ),
        "end": lambda: runs.EndRun(now, of, *turn, RunStatus[rest[0].upper()], b"null"),
        "expire": lambda: ExpireLease(now, of, turn[1], 0),
        "wake": lambda: conditions.WakeRuns(now, options.get("ns", "demo"), condition_on(words[0])),
    }
    return makers[verb]()


def full_id_of(word):
    return runs.full_id(*word.split("/"))


def numbers_and_epochs(words):
    return zip(*[map(int, each.split(":")) for each in words], strict=True)


def condition_on(context):
    return conditions.Condition(context, "", "/done", "00" * 16, differs=False, has_existed=True).text


def describe(run):
    parts = [
        f"{run.number} {run.agent}/{run.id} {run.status.name.lower()}",
        run.ready_unix_ms and f"ready at {run.ready_unix_ms - START_MS}",
        run.cancel and f"cancel {run.cancel.name.lower()}",
        run.recoveries and f"recoveries {run.recoveries}",
    ]
    return ", ".join(filter(None, parts))
