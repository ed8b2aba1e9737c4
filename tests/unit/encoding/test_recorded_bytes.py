"""The bytes of every command and event are those in `tests/recorded/core/bytes/`.

They are stored in journals and databases, and nodes of two versions exchange them. So a recorded line changes only
when its sample gets a new field. `TALLYSTICK_GOLDEN=write` records a new command or event. The digests of the same
events are in `tests/unit/core/test_digest.py`.
"""
# ruff: noqa: FBT003, S608

from __future__ import annotations

import dataclasses
import os
from contextlib import closing
from copy import replace
from itertools import zip_longest
from pathlib import Path

from tallystick._generated import log_pb2
from tallystick.v1 import common_pb2, state_pb2
from tallystick_node.core.access import Checked, SetAccess
from tallystick_node.core.agent_deletions import DeleteAgents, NamedDeletion
from tallystick_node.core.branches import BranchDeletedEvent, DeleteBranch, Fork, ForkedEvent, ForkTeam
from tallystick_node.core.checkpoint_deletions import CheckpointDeletedEvent, DeleteCheckpoints
from tallystick_node.core.contexts import (
    AllocateWriters,
    CreateContext,
    DeleteContext,
    ExtendContextSchema,
    SaveVersion,
    SealContext,
    StartEpoch,
)
from tallystick_node.core.copies import CopyAgent
from tallystick_node.core.erasures import EraseAgent
from tallystick_node.core.leases import AcquireLease, ExpireLease, ReleaseLease, RenewLease
from tallystick_node.core.logs import Append, Checkpoint, CheckpointEvent, DeleteAgent, DeletedEvent, MutationEvent
from tallystick_node.core.payloads import CollectPayloads, PutChunks, PutPayload
from tallystick_node.core.retention import (
    CompactedEvent,
    CompactLog,
    PinCheckpoint,
    PinnedEvent,
    RetentionPolicy,
    SetRetention,
)
from tallystick_node.core.schemas import Compatibility, RegisterSchema, Subject, SubjectKind
from tallystick_node.core.steps import BeginStep, BeginTurn, EndStep, EndTurn, StoreStep
from tallystick_node.core.teams import ContextCursor, DeleteTeamCheckpoint, TakeTeamCheckpoint
from tallystick_node.core.transactions import Part, Transact
from tallystick_node.core.types import LogRecord, RememberedKey, Target
from tallystick_node.core.workflows import (
    chains,
    conditions,
    hung_steps,
    inbox,
    output,
    permits,
    renewals,
    returns,
    runs,
    schedules,
)
from tallystick_node.core.workflows.records import OutputEvent, OutputKind, RunStatus
from tallystick_node.encoding.commands import (
    batch_commands,
    decode_commands,
    encode_command,
    encode_request,
    fingerprint,
)
from tallystick_node.encoding.fingerprints import with_fork_key, with_key
from tallystick_node.encoding.mutations import admit_mutations
from tallystick_node.encoding.steps import (
    completed_mutation,
    step_begun_mutation,
    turn_begun_mutation,
    turn_ended_mutation,
)
from tallystick_node.storage.state.snapshots import SnapshotPositions
from tallystick_node.storage.state.sql_schema import open_sql
from tallystick_node.storage.state.tables import SqlTables
from tests.unit.core.test_digest import KINDS, make_event
from tests.unit.encoding.test_commands import GUID, KEY, mutation, operation

RECORDED = Path(__file__).parents[2] / "recorded" / "core" / "bytes"

LOG = Target("n", "a", "b")
AGENT = Target("n", "a")
HASH = b"h" * 32
READ = common_pb2.Observed(logs=[{"agent": "other", "seq": 4}])
MUTATIONS = admit_mutations([mutation(operation()), state_pb2.Mutation(kind="seen", payload=b"{}", observed=READ)])
METADATA = b'{"$payload":"%s"}' % HASH.hex().encode()
CHECKPOINT = Checkpoint(7, LOG, "c1", 2, METADATA, b"[1]", KEY, 3, 4, "me", (HASH,), READ.SerializeToString())
PARTS = (Part(LOG, MUTATIONS, 2, 3, HASH), Part(Target("n", "a"), MUTATIONS, 4, 5, HASH))
TRANSACTION = Transact(7, PARTS, KEY, "me", 6, b"s" * 16, 2)
COMPLETED = completed_mutation("s", 2, b"1", "why", READ, operations=[operation()], schema_version=8)
TAKEN = completed_mutation("s", 1, b"[1]", "")

SAMPLES = [
    Append(7, LOG, MUTATIONS, KEY, 2, 3, "me", 4, HASH, CHECKPOINT, HASH[:8], "token", keeps_key=True),
    replace(CHECKPOINT, expected_hash=HASH[:8]),
    DeleteAgent(7, LOG, KEY, 2, "me", 3),
    DeleteAgents(
        7,
        "n",
        (NamedDeletion("y", 2, 3, True), NamedDeletion("x")),
        ("q/", "p/"),
        TRANSACTION,
        KEY,
        "me",
        True,
        "w",
        "t",
        idle_before_unix_ms=5,
        spares_once_steps=True,
    ),
    DeleteCheckpoints(7, LOG, ("c2", "c1"), True, KEY, 2, 3, "me"),
    CopyAgent(7, LOG, "copy", KEY, 2, "me", counts_as_use=True),
    EraseAgent(7, LOG, "q/a/", KEY, 2, "me", True),
    SetAccess(7, b"{}", 2, "me", KEY),
    AcquireLease(7, LOG, "holder", 1000, "me", 2),
    RenewLease(7, LOG, 2),
    ReleaseLease(7, LOG, 2, "me", True),
    ExpireLease(7, LOG, 2, 3),
    BeginStep(7, LOG, "s", 1, step_begun_mutation("s", 2, b"input", "why", READ), KEY, 3, "me", True, 4, 5, COMPLETED),
    EndStep(7, LOG, "s", 2, True, COMPLETED, KEY, 3, "me", 4, 5, HASH, True, True),
    StoreStep(7, LOG, "s", step_begun_mutation("s", 1, b"", "why").raw, COMPLETED, True, 3, "me", 4, True),
    BeginTurn(7, LOG, 2, turn_begun_mutation(2, b"1", "why", READ), KEY, 3, "me"),
    EndTurn(7, LOG, 2, turn_ended_mutation(2, b"1", "why", READ), KEY, 3, "me"),
    Fork(7, LOG, "c", 2, KEY, "me"),
    ForkTeam(7, "n", "team/", "c", 2, "b", KEY, "me", True),
    DeleteBranch(7, LOG, KEY, 2, 3, "me"),
    replace(TRANSACTION, keeps_key=True, for_run="token"),
    TakeTeamCheckpoint(7, "n", "cut", b"f" * 16, (LOG,), "team/", "b", (ContextCursor("c", b"x"),), b"{}", "me"),
    DeleteTeamCheckpoint(7, "n", "cut", 2, "me"),
    CreateContext(7, "n", "c", GUID, b"{}", b"seed", "me"),
    DeleteContext(7, "n", "c", GUID, "me"),
    AllocateWriters(7, "n", 16, "me"),
    ExtendContextSchema(7, GUID, b"{}", b'{"roots":{}}', "me"),
    SealContext(7, GUID, 3, "me"),
    StartEpoch(7, GUID, 4, 99, b"base", "me"),
    SaveVersion(7, GUID, 3, "v1", b"cursor", b"content", LOG, "c1", "me"),
    PutChunks(7, "n", (b"one", b"two"), "me", "token"),
    PutPayload(7, "n", HASH + (3).to_bytes(4), "me", "token"),
    CollectPayloads(7, "n", 2, 3),
    SetRetention(7, "n", RetentionPolicy(2, 3, 4, "archive"), "me"),
    CompactLog(7, LOG, 2, HASH, "me", True, True, "archive", True),
    PinCheckpoint(7, LOG, "c1", True, "me"),
    RegisterSchema(7, "n", Subject(SubjectKind.STATE, "team/"), 2, b"{}", Compatibility.NONE, "me"),
    runs.StartRun(
        7,
        AGENT,
        "r",
        "w",
        b"[1]",
        2,
        3,
        runs.IfBusy.INTERRUPT,
        4,
        True,
        "me",
        True,
        b"f",
        True,
        True,
        "token",
        budget=b'{"d":1}',
        shows_failure=True,
        failed_epoch=5,
        options=6,
        tags=("c=a",),
        priority=3,
        has_priority=True,
    ),
    runs.ClaimRuns(
        7,
        "n",
        ("w", "v"),
        (2, 3),
        "team/",
        "a",
        "holder",
        "claim",
        1000,
        4,
        "me",
        True,
        True,
        5,
        6,
        True,
        budgets=(b'{"d":1}', b""),
        begun_first=True,
        lacks_journal=True,
        keeps_writes=True,
        starts=("a\n2", "a\n1"),
    ),
    renewals.RenewRuns(7, "n", "team/", "a", (3, 2), (4, 5)),
    returns.ReturnRuns(7, (3, 2), (4, 5)),
    runs.SuspendRun(7, AGENT, 2, 3, 4, True, ("q2", "q1"), (6, 5), True, "me", 2, True, ("c2", "c1"), True),
    runs.EndRun(7, AGENT, 2, 3, RunStatus.FAILED, b"[1]", 4, ("s2", "s1"), "me", True),
    chains.ContinueRun(7, AGENT, 2, 3, "w", b"[1]", ("s2", "s1"), "me"),
    runs.CancelRun(7, AGENT, "r", True, "me", True, True),
    runs.PassOnChanges(7),
    conditions.WakeRuns(7, "demo", "c1", is_unmet=True),
    runs.RetryRun(7, AGENT, "r", 2, "k", "s"),
    runs.ResumeRuns(7),
    runs.RemoveEndedRuns(7, 2, 3, True),
    output.AddOutput(
        7, AGENT, 2, 3, 4, (OutputEvent(OutputKind.USAGE, "s", 5, b'{"tokens":6}'),), 7, 8, "c1", True, (8, 6), "u"
    ),
    inbox.SendMessage(7, AGENT, "key", b"[1]", "me", "token", "run"),
    inbox.TakeMessage(7, AGENT, 2, 3, "s", step_begun_mutation("s", 1, b"", ""), TAKEN, "me", 4),
    permits.AskPermit(
        7,
        AGENT,
        2,
        "s",
        "l",
        "k",
        3,
        4,
        5,
        outlasts_lease=True,
        around=(6,),
        idempotency_key="i",
        is_repeated=True,
        period_ms=8,
        period_units=9,
    ),
    permits.ReleasePermit(7, AGENT, 2, 3),
    permits.SetAwaitedRuns(7, AGENT, 2, 3, (4,)),
    permits.ServeWaiters(7),
    schedules.SetSchedule(
        7,
        AGENT,
        "daily",
        "w",
        b"[1]",
        "0 9 * * *",
        "Europe/Berlin",
        2,
        "me",
        "key",
        "token",
        budget=b'{"d":1}',
        tags=("c=a",),
        priority=3,
    ),
    schedules.DeleteSchedule(7, AGENT, "daily", "key"),
    schedules.ChangeSchedule(7, AGENT, "daily", 2, "key", "actor", "@daily", "UTC", 9),
    hung_steps.EndHungStep(7, AGENT, "id", "step", 2),
    schedules.FireSchedule(7, AGENT, "daily", 2, 3, has_trace=True),
]
"""One command of each kind, with every field set."""


def check_recorded(name, lines):
    text = "".join(f"{line}\n" for line in lines)
    if os.environ.get("TALLYSTICK_GOLDEN") == "write":
        (RECORDED / name).write_text(text)
    assert text == (RECORDED / name).read_text()


def defaults_of(command):
    if dataclasses.is_dataclass(command):
        return {field.name: field.default for field in dataclasses.fields(command)}
    return dict(zip_longest(reversed(command.__struct_fields__), reversed(command.__struct_defaults__)))


def test_every_command_has_a_sample_with_every_field_set():
    sampled = {log_pb2.Command.FromString(encode_command(command)).WhichOneof("body") for command in SAMPLES}
    assert sampled == {field.name for field in log_pb2.Command.DESCRIPTOR.oneofs[0].fields} - {"batch"}
    for command in SAMPLES:
        for name, default in defaults_of(command).items():
            value = getattr(command, name)
            assert value, (command, name)
            assert value != default, (command, name)


def test_commands_have_the_recorded_bytes():
    lines = [f"{type(command).__name__} {encode_command(command).hex()}" for command in SAMPLES]
    lines.append(f"Checked {encode_command(Checked(SAMPLES[2], 9)).hex()}")
    (batch,) = batch_commands(map(encode_command, SAMPLES[8:10]))
    check_recorded("commands.txt", [*lines, f"Batch {batch.hex()}"])
    assert [decode_commands(encode_command(command)) for command in SAMPLES] == [[command] for command in SAMPLES]


def fingerprints(command):
    """Return the fingerprints that a node gives a client's request, and its bytes where they are made in one go."""
    command = replace(command, idempotency=None) if hasattr(command, "idempotency") else command
    if isinstance(command, DeleteAgents):  # The recorded fingerprint is that of a release without this field.
        command = replace(command, idle_before_unix_ms=0)
    if isinstance(command, CopyAgent):  # The node sets this field after it has made the fingerprint.
        command = replace(command, counts_as_use=False)
    match command:
        case Append() | Checkpoint() | DeleteAgent() | BeginStep() | EndStep() | BeginTurn() | EndTurn():
            return [fingerprint(command), encode_request(command, "key")]
        case Fork():
            return [with_fork_key(command, "key", "head").idempotency.fingerprint]
        case Transact():
            keyed = with_key(command, "key")
            return [keyed.idempotency.fingerprint, keyed.fingerprint]
        case TakeTeamCheckpoint():
            return [with_key(command, key).fingerprint for key in ("key", "")]
        case ForkTeam() | DeleteBranch() | SetAccess() | DeleteAgents() | DeleteCheckpoints() | CopyAgent():
            return [with_key(command, "key").idempotency.fingerprint]
    assert isinstance(command, EraseAgent) or not hasattr(command, "idempotency")  # that of an erasure is a constant
    return []


def test_requests_have_the_recorded_fingerprints():
    found = {type(command).__name__: [each.hex() for each in fingerprints(command)] for command in SAMPLES}
    check_recorded("fingerprints.txt", [" ".join([name, *values]) for name, values in found.items() if values])


def store(tables, log, event):
    match event:
        case MutationEvent():
            tables.add_mutations(log.number, [event])
        case CheckpointEvent():
            tables.add_checkpoint(log.number, event)
        case DeletedEvent():
            tables.delete_agent(log, event, KEY)
        case BranchDeletedEvent():
            tables.delete_branch(log, event, KEY)
        case ForkedEvent():
            tables.add_branch(log, event)
        case CompactedEvent() | PinnedEvent():
            tables.add_log_event(log.number, event)
        case CheckpointDeletedEvent():
            tables.checkpoint_deletions.add_events(log, [event])
        case _:
            tables.add_event(event)


def test_events_have_the_recorded_rows(tmp_path):
    lines = []
    with closing(open_sql(tmp_path / "state.db", busy_timeout_s=0)) as sql:
        for kind in sorted(KINDS, key=lambda kind: kind.__name__):
            sql.execute("BEGIN")
            event, tables = make_event(kind), SqlTables(sql, state_cache_bytes=0)
            log = LogRecord(5, getattr(event, "target", Target("n", "a")))
            tables.add_log(log, SnapshotPositions())
            tables.flush()
            store(tables, log, event)
            if kind is ForkedEvent:
                sql.execute("DELETE FROM branches")  # the sample's log is named "main"
            assert tables.event(event.position) == event
            lines.append(f"{kind.__name__} {sql.row('SELECT * FROM events')}")
            if kind is CheckpointEvent:
                lines.append(f"  checkpoints {sql.row('SELECT * FROM checkpoints')}")
                tables.remember(log.number, 0, "key", RememberedKey(b"", event.position, 0))
                tables.checkpoint_deletions.remove(log, [event])
                lines.append(f"  remains {sql.row('SELECT * FROM remains')}")
                emptied = event._replace(metadata=b"", pending_calls=b"", state_digest=b"", observed=b"")
                assert tables.event(event.position) == emptied
            sql.execute("ROLLBACK")
    check_recorded("events.txt", lines)
