"""`tallystick run`, `schedule` and `agent send` on nodes under virtual time, from the command line to the output."""

from __future__ import annotations

import asyncio
import json
import shlex
from types import SimpleNamespace
from unittest.mock import patch

import click
import pytest

import tallystick
from tallystick import TallystickError, Undecided
from tallystick.secrets import Env
from tallystick.workflows.store import WorkflowStore
from tallystick_node.cli import main
from tallystick_node.cli.connection import Connection
from tallystick_node.cli.errors import CliError, ExitCode, failure_for
from tallystick_node.cli.run.check import _report
from tests.simulated.workflows import test_hung_steps as hung_steps
from tests.simulated.workflows.harness import happened, has_happened, has_status, note, simulated
from tests.simulated.workflows.held_runs import changing, code, deploy, held, hold_of, paying, result_of, waiting

EVIL = "[bold]\x1b[31mred\nline"


@pytest.fixture
def says(capsys, monkeypatch):
    """Runs a command on the loop of the simulation, in place of the loop that it would start."""
    happened.clear()
    monkeypatch.setenv("COLUMNS", "200")

    async def run(cluster, *args):
        monkeypatch.setattr(Connection, "open", lambda _self, actor="cli": cluster.connect(actor=actor))
        started, status, error = [], 0, ""
        try:
            with patch("asyncio.run", started.append):
                main.main([*args, "-e", "unused.invalid:1"], standalone_mode=False)
            await started[0]
        except (click.ClickException, TallystickError) as raised:
            failure = failure_for(raised) if isinstance(raised, TallystickError) else raised
            status, error = failure.exit_code, f"{failure.message} {getattr(failure, 'advice', '')}"
        out, err = capsys.readouterr()
        return SimpleNamespace(code=status, out=out, err=err + error)

    return run


def records(result):
    return [json.loads(line) for line in result.out.splitlines()]


@tallystick.step(name="cli-mail", once_per="to")
async def mail(to, *, effect_key):
    tallystick.usage(dollars=0.25)
    return "sent"


@tallystick.workflow
async def echo(agent, *args, **kwargs):
    await note("echo")
    await mail("ann")
    return [args, kwargs]


@tallystick.workflow
async def listen(agent):
    return await agent.receive()


@tallystick.step(name="cli-flaky", attempts=1)
async def flaky():
    if "mended" not in happened:
        raise ValueError(EVIL)
    return "fine"


@tallystick.workflow
async def fragile(agent):
    return await flaky()


@tallystick.step(name="cli-speak", attempts=2)
async def speak():
    happened.append("speak")
    await tallystick.emit("Hel")
    await asyncio.sleep(1)
    if happened.count("speak") == 1:
        raise ConnectionError("down")
    await tallystick.emit("lo\t\x1b[0m")


@tallystick.workflow
async def talk(agent):
    await tallystick.emit({"phase": 1})
    await speak()


@pytest.mark.slow
@simulated()
async def test_a_run_is_started_with_arguments_and_shown(cluster, client, says):
    start = ("run", "start", "ann", "echo", "1", "two", "--kwarg", "more=[3]", "--id", "r1")
    assert (await says(cluster, *start)).out == "r1\n"
    await asyncio.sleep(6)
    assert "is queued: no worker takes it" in (await says(cluster, "run", "show", "ann", "r1")).out

    async with client.worker(echo):
        assert json.loads((await says(cluster, *start, "--wait")).out) == [[1, "two"], {"more": [3]}]
        await says(cluster, "run", "start", "ann", "echo", "--id", "r2", "--wait")
    shown = (await says(cluster, "run", "show", "ann", "r1")).out
    assert shown.startswith("run r1 of agent ann is done\n") and "usage:      dollars 0.25\n" in shown
    record = json.loads((await says(cluster, "run", "show", "ann", "r1", "--json")).out)
    assert (record["status"], record["usage"], record["error"]) == ("done", {"dollars": 0.25}, None)
    assert [step["result"] for step in record["steps"]] == ["echo", "sent"]
    later = json.loads((await says(cluster, "run", "show", "ann", "r2", "--json")).out)
    assert [step["result"] for step in later["steps"]] == ["echo"]

    steps = (await says(cluster, "agent", "steps", "ann")).out.splitlines()
    titles = ["run r1 of workflow echo, done", "run r2 of workflow echo, done"]
    assert [line for line in steps if line.startswith("run ")] == titles
    assert "no change" in (await says(cluster, "agent", "log", "ann")).out  # It was created by the first start.
    assert json.loads((await says(cluster, "agent", "show", "ann", "--json")).out)["state"] == {}


@pytest.mark.slow
@simulated()
async def test_runs_are_listed_with_the_reason_why_they_do_not_run(cluster, client, says):
    await says(cluster, "run", "start", "a/1", "listen", "--id", "first")
    await says(cluster, "run", "start", "a/1", "echo", "--id", "second")
    await says(cluster, "run", "start", "b", "echo", "--id", "later", "--in", "2d")
    await says(cluster, "run", "start", "b", "echo", "--id", "dated", "--at", "2100-01-01")

    async def listed(*options):
        return [each["id"] for each in records(await says(cluster, "run", "list", "--json", *options))]

    async with client.worker(listen, echo):
        await has_status(client.agent("a/1").get_run("first"), "waiting")
        assert await listed() == ["dated", "later", "second", "first"]
        assert await listed("--prefix", "a/") == await listed("--agent", "a/1") == ["second", "first"]
        assert await listed("--status", "waiting") == await listed("--workflow", "listen") == ["first"]
        table = (await says(cluster, "run", "list")).out
        assert all(text in table for text in ("waits for a message", "behind run first", "waits for 2100-01-01"))
        cut = await says(cluster, "run", "list", "--limit", "1")
        assert len(cut.out.splitlines()) == 2 and "raise --limit" in cut.err
        assert (await says(cluster, "run", "start", "a/1", "echo", "--if-busy", "reject")).code == ExitCode.REFUSED

        for _ in range(2):
            await says(cluster, "agent", "send", "a/1", '{"n": 1}', "--key", "k")
        await says(cluster, "agent", "send", "a/1", "plain text")
        assert await client.agent("a/1").get_run("first").result() == {"n": 1}
        assert (await says(cluster, "run", "start", "a/1", "listen", "--wait")).out == "plain text\n"


@pytest.mark.slow
@simulated()
async def test_a_failed_run_shows_its_error_as_text_and_is_retried(cluster, client, says):
    async with client.worker(fragile):
        waited = await says(cluster, "run", "start", "ann", "fragile", "--id", "r", "--wait")
        assert waited.code == ExitCode.REFUSED and "has failed: ValueError" in waited.err and not waited.out
        shown = (await says(cluster, "run", "show", "ann", "r")).out
        assert "error:      ValueError: [bold]\\x1b[31mred\\nline\n" in shown and "\x1b" not in shown
        assert (await says(cluster, "run", "output", "ann", "r")).code == ExitCode.REFUSED
        happened.append("mended")
        assert (await says(cluster, "run", "retry", "ann", "r")).code == 0
        assert await client.agent("ann").get_run("r").result() == "fine"
    assert (await says(cluster, "run", "retry", "ann", "r")).code == ExitCode.REFUSED
    assert (await says(cluster, "run", "show", "ann", "unknown")).code == ExitCode.REFUSED


@pytest.mark.slow
@simulated()
async def test_a_cancel_says_whether_the_run_has_ended(cluster, client, says):
    async with client.worker(listen):
        await has_status(await client.agent("ann").start(listen, id="r"), "waiting")
    assert "--force ends it" in (await says(cluster, "run", "cancel", "ann", "r")).out
    assert (await says(cluster, "run", "cancel", "ann", "r", "--force")).out == "run r of agent ann was cancelled\n"
    async with client.worker(listen):
        waited = await says(cluster, "run", "start", "ann", "listen", "--run-timeout", "1m", "--wait")
    assert waited.code == ExitCode.REFUSED
    assert "it waits for a message" in waited.err and "longer than its timeout" in waited.err


@simulated()
async def test_output_is_followed_and_a_repeated_step_is_not_doubled_silently(cluster, client, says):
    await client.agent("ann").start(talk, id="r")
    async with client.worker(talk):
        await has_happened("speak")
        live = await says(cluster, "run", "output", "ann", "r")
    assert (live.code, live.out) == (0, '{"phase":1}\nHel\nHello\t\\x1b[0m\n')
    assert live.err == "Step cli-speak is attempted again, so its output above no longer counts.\n"
    ended = await says(cluster, "run", "output", "ann", "r")
    assert (ended.out, ended.err) == ('{"phase":1}\nHello\t\\x1b[0m\n', "")
    events = records(await says(cluster, "run", "output", "ann", "r", "--json", "--after", "2"))
    assert [event["kind"] for event in events] == ["reset", "value", "value", "end"]


@simulated()
async def test_schedules_are_listed_and_nothing_is_held(cluster, client, says):
    for name in ("a/1", "b"):
        await client.agent(name).schedule("daily", echo, cron="0 7 * * *", timezone="Europe/Berlin")
    (record,) = records(await says(cluster, "schedule", "list", "--prefix", "a/", "--json"))
    assert (record["agent"], record["cron"], record["last_run"]) == ("a/1", "0 7 * * *", None)
    assert record["due"].endswith(":00:00.000Z")
    assert (await says(cluster, "schedule", "list")).out.count("Europe/Berlin") == 2
    assert json.loads((await says(cluster, "run", "resume", "--json")).out) == {"were_held": False}


@simulated()
async def test_a_schedule_is_paused_triggered_and_resumed(cluster, client, says):
    await client.agent("a").schedule("daily", echo, cron="@daily")
    assert "is paused" in (await says(cluster, "schedule", "pause", "a", "daily")).out
    assert "paused" in (await says(cluster, "schedule", "list")).out
    started = (await says(cluster, "schedule", "trigger", "a", "daily")).out.strip()
    (record,) = records(await says(cluster, "schedule", "list", "--json"))
    assert (record["is_paused"], record["due"], record["last_run"]) == (True, None, started)
    assert json.loads((await says(cluster, "schedule", "resume", "a", "daily", "--json")).out)["is_paused"] is False


@simulated()
async def test_a_hung_step_is_ended(cluster, client, says):
    run = await client.agent("a").start(hung_steps.fails, id="r1")
    async with client.worker(hung_steps.fails):
        await hung_steps.open_steps(run)
        assert "hung-plain" in (await says(cluster, "run", "end-step", "a", "r1", "0")).out
        with pytest.raises(tallystick.StepEnded):
            await run.result()


@pytest.mark.slow
@simulated()
async def test_a_schedule_shows_that_its_run_is_held(cluster, client, says):
    code.body = paying(5)
    await client.agent("a").schedule("often", changing, cron="* * * * *")
    async with client.worker(changing):
        await cluster.sleep(70)
    (record,) = records(await says(cluster, "schedule", "list", "--json"))
    assert record["is_held"] is False
    await deploy(client, paying(6), client.agent("a").get_run(record["last_run"]))
    await cluster.sleep(70)
    assert records(await says(cluster, "schedule", "list", "--json"))[0]["is_held"]
    shown = await says(cluster, "schedule", "list")
    assert "(held)" in shown.out
    assert "run list --status held" in shown.err


@simulated()
async def test_live_workers_are_listed(cluster, client, says):
    assert "No worker is connected" in (await says(cluster, "worker", "list")).out
    async with client.worker(echo, concurrency=3) as worker:
        await (await client.agent("a").start(echo)).result()
        (record,) = records(await says(cluster, "worker", "list", "--json"))
        assert (record["name"], record["workflows"], record["concurrency"]) == (worker.holder, ["echo"], 3)
        assert worker.holder in (await says(cluster, "worker", "list")).out


@simulated()
async def test_a_write_with_an_unknown_outcome_says_how_to_repeat_it(cluster, client, says):
    write = WorkflowStore.write

    async def unanswered(*args):
        await write(*args)
        raise Undecided("no answer")

    with patch.object(WorkflowStore, "write", unanswered):
        started = await says(cluster, "run", "start", "ann", "echo")
        sent = await says(cluster, "agent", "send", "ann", "hello")
    (run,) = [each async for each in client.runs()]
    assert started.code == sent.code == ExitCode.UNDECIDED
    assert f"--id {run.id}." in started.err and "--key " in sent.err


@pytest.mark.parametrize(
    "options",
    [["--kwarg", "a"], ["--kwarg", "id=1"], ["--kwarg", "a=1", "--kwarg", "a=2"], ["--at", "2100-01-01", "--in", "1s"]],
)
def test_wrong_options_start_nothing(options):
    with pytest.raises(click.UsageError):
        main.main(["run", "start", "ann", "echo", *options, "-e", "unused.invalid:1"], standalone_mode=False)


@tallystick.workflow
async def take_message(agent):
    await agent.receive()


@simulated()
async def test_text_that_looks_like_a_reference_is_shown_as_it_was_written(cluster, client, says):
    await client.agent("a").send("{{secret:env:K}}")
    async with cluster.connect(secrets=[Env("K")]) as back, back.worker(take_message):
        await (await client.agent("a").start(take_message, id="r")).result()
    for flags in ([], ["--json"]):
        assert "{{secret:env:K}}" in (await says(cluster, "run", "show", "a", "r", *flags)).out


@pytest.mark.slow
@simulated()
async def test_a_held_run_shows_its_fields_and_the_command_that_resolves_it(cluster, client, says):
    run, info = await held(client, paying(5), paying(6))
    (listed,) = records(await says(cluster, "run", "list", "--status", "held", "--json"))
    found, (keep, repeat) = listed["divergence"], listed["resolve_commands"]
    assert (found["code"], found["new_call"], found["arguments"]) == ("changed_arguments", "held_runs.pay", ["amount"])
    assert json.loads((await says(cluster, "run", "show", "a", run.id, "--json")).out)["divergence"] == found
    shown, table = (await says(cluster, "run", "show", "a", run.id)).out, (await says(cluster, "run", "list")).out
    for text in (shown, table):
        assert all(found[each] in text for each in ("fingerprint", "code", "message"))
    assert keep in shown and repeat in shown and info.hold in keep

    _, *command = shlex.split(keep)
    assert (await says(cluster, *command, "--call", "unknown")).code
    assert not (await says(cluster, *command)).code
    assert await result_of(client, run) == [5]
    assert (await says(cluster, *command)).code == ExitCode.REFUSED
    assert records(await says(cluster, "run", "list", "--json"))[0]["divergence"] is None


@pytest.mark.slow
@simulated()
async def test_a_person_names_one_of_several_calls_that_the_history_cannot_tell_apart(cluster, client, says):
    def sending(word):
        async def body(_agent):
            for number in (1, 2):
                await client.agent("b").send(f"{word} {number}")

        return body

    run, first = await held(client, sending("old"), sending("new"))
    oldest, newest, _repeat = (shlex.split(each)[1:] for each in first.resolve_commands)
    refusal = await says(cluster, *oldest[:-2])
    assert refusal.code and f"{oldest[-1]}, {newest[-1]}" in refusal.err
    async with client.worker(changing):
        assert not (await says(cluster, *oldest)).code
        second = await hold_of(run, after=first.hold)
        assert (await says(cluster, *newest)).code == ExitCode.REFUSED
        assert not (await says(cluster, *shlex.split(second.resolve_commands[0])[1:])).code
        await run.result()


async def three_held_runs(client):
    """Return two runs with one hold and a third with another, and the fingerprint of the first hold."""
    runs = [await waiting(client, paying(5, order), agent) for agent, order in ("ax", "bx", "cy")]
    return runs, (await deploy(client, paying(6, "x"), *runs))[0].divergence.fingerprint


@pytest.mark.slow
@simulated()
async def test_all_runs_with_the_same_hold_are_resolved_after_a_question(cluster, client, says):
    runs, fingerprint = await three_held_runs(client)
    assert len(records(await says(cluster, "run", "list", "--divergence", fingerprint, "--json"))) == 2
    resolve = ("run", "resolve", "keep", "--divergence", fingerprint)
    unasked = await says(cluster, *resolve)
    assert unasked.code == ExitCode.USAGE and f"{fingerprint} (changed_arguments, 2 runs)" in unasked.err
    assert (await says(cluster, *resolve[:-1], "", "--yes")).code == ExitCode.USAGE
    refused = await says(cluster, *resolve, "--yes", "--call", "unknown")
    assert refused.code == ExitCode.REFUSED and f"skipped run {runs[0].id}" in refused.err
    assert json.loads((await says(cluster, *resolve, "--yes", "--json")).out) == {"matched": 2, "changed": 2}
    assert [await result_of(client, run) for run in runs[:2]] == [[5], [5]]
    assert (await runs[2].info()).is_held
    assert (await says(cluster, "run", "resolve", "keep", "--since=1d", "--yes")).out == "Changed 1 of 1 run.\n"
    assert (await result_of(client, runs[2]), len(happened)) == ([5], 3)


@pytest.mark.slow
@simulated()
async def test_a_retry_wakes_only_the_held_runs_that_it_names(cluster, client, says):
    runs, fingerprint = await three_held_runs(client)
    for words, statuses in (
        (["--since=1d", "--yes"], ["waiting"] * 3),
        (["--divergence", fingerprint, "--yes"], ["queued", "queued", "waiting"]),
        (["c", runs[2].id], ["queued"] * 3),
    ):
        assert not (await says(cluster, "run", "retry", *words)).code
        assert [await run.status() for run in runs] == statuses
    code.body = paying(5, "x")
    assert await result_of(client, runs[0]) == [5]


@pytest.mark.slow
@simulated()
async def test_a_check_groups_runs_by_the_holds_that_a_worker_gives_them(cluster, client, capsys):
    runs = [await waiting(client, paying(5, order), agent) for agent, order in ("ax", "bx", "cy")]
    code.body = paying(6, "x")
    results, printed = await client.check_runs(changing), []
    for as_json in (False, True):
        with pytest.raises(CliError):
            _report(SimpleNamespace(as_json=as_json), results)
        printed.append(capsys.readouterr().out.splitlines())
    same, _, other = (each.divergence.fingerprint for each in await deploy(client, code.body, *runs))
    assert [line.split()[1] for line in printed[0]] == [same, runs[1].id, runs[0].id, other, runs[2].id]
    assert [json.loads(line)["divergence"]["fingerprint"] for line in printed[1]] == [other, same, same]


@tallystick.workflow
async def fails_until_mended(agent, text):
    if "mended" not in happened:
        raise ValueError(text)
    await note(text)


@pytest.mark.slow
@simulated()
async def test_recent_failures_are_retried_in_their_order_after_a_question(cluster, client, says, monkeypatch):
    retry = ("run", "retry", "--since", "20s", "--error", "ValueError: busy")
    async with client.worker(fails_until_mended):
        await client.agent("a").start(fails_until_mended, "busy long ago")
        await asyncio.sleep(30)
        runs = [await client.agent("a").start(fails_until_mended, text) for text in ("busy 1", "other", "busy 2")]
        await has_status(runs[-1], "failed")
        happened.append("mended")
        listed = (await says(cluster, "run", "list", "--until", "20s")).out
        assert "ValueError: busy long ago" in listed and "busy 1" not in listed

        unasked = await says(cluster, *retry)
        assert unasked.code == ExitCode.USAGE and "2  fails_until_mended, failed" in unasked.err
        monkeypatch.setattr("sys.stdin", SimpleNamespace(isatty=lambda: True))
        monkeypatch.setattr("click.termui.visible_prompt_func", lambda _: "n")
        assert "nothing was changed" in (await says(cluster, *retry)).err
        monkeypatch.setattr("click.termui.visible_prompt_func", lambda _: "y")
        assert (await says(cluster, *retry)).out.strip() == "Changed 2 of 2 runs."
        await runs[-1].result()
    assert happened == ["mended", "busy 1", "busy 2"]
    assert json.loads((await says(cluster, *retry, "--json")).out) == {"matched": 0, "changed": 0}


@pytest.mark.slow
@simulated()
async def test_a_cancel_of_a_whole_queue_lets_none_of_it_begin(cluster, client, says):
    async with client.worker(listen, echo):
        first, other = await client.agent("a/1").start(listen), await client.agent("b").start(listen)
        queued = [await client.agent("a/1").start(echo, number) for number in range(3)]
        await has_status(other, "waiting")
        for wrong in ([], ["b"], ["b", other.id, "--since", "1h"], ["--status", "done"], ["--since", "soon"]):
            assert (await says(cluster, "run", "cancel", *wrong, "--yes")).code == ExitCode.USAGE
        assert "4 of 4" in (await says(cluster, "run", "cancel", "--prefix", "a/", "--force", "--yes")).out
    assert [await run.status() for run in (first, *queued, other)] == ["cancelled"] * 4 + ["waiting"]
    assert [(await run.info()).started for run in queued] == [None] * 3


@tallystick.workflow
async def one_per_tenant(agent):
    async with agent.limit(tallystick.Limit("tenant", concurrency=1), key="acme"):
        await agent.receive()


@pytest.mark.slow
@simulated()
async def test_the_holders_and_waiters_of_limits_are_listed(cluster, client, says):
    async with client.worker(one_per_tenant):
        for name in "ba":
            await has_status(await client.agent(name).start(one_per_tenant, id="r"), "waiting")
    rows = [line.split()[:5] for line in (await says(cluster, "limit", "list")).out.splitlines() if "acme" in line]
    assert rows == [["tenant", "acme", "holds", "b", "r"], ["tenant", "acme", "waits", "a", "r"]]
    (record,) = records(await says(cluster, "limit", "list", "tenant", "--prefix", "a", "--json"))
    assert (record["agent"], record["is_held"]) == ("a", False)
    assert records(await says(cluster, "limit", "list", "other", "--json")) == []
