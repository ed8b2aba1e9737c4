"""Golden scripts of commands that run on SQLite: `tests/recorded/core/database/*.txt`. See `test_scripts.py`.

Commands, which pass through their encoding: `append AGENT [COUNT]`; `checkpoint AGENT NAME`; `pin AGENT NAME`;
`fork AGENT BRANCH`; `lease AGENT`; `archive NAME` sets the policy; `delete AGENT|AGENT?|PREFIX*|+AGENT ...`, where `?`
allows a missing agent and `+` appends; `uncheckpoint AGENT NAME ...`; `compact AGENT SEQ [archive=NAME]`;
`copy AGENT NAME`; `access DOCUMENT EXPECTED`; `erase AGENT`, whose questions are `q/AGENT/*`; `drop AGENT` deletes one
agent. Options: `key=K`, `seq=N`, `epoch=E`, `branch=B`, `missing=ok`, and
`rules=POSITION`, against which it was checked. `show AGENT` prints a log. `script_workflows.py` has more commands.
"""

from __future__ import annotations

import os
from contextlib import closing
from copy import replace
from pathlib import Path

import pytest

from tallystick import NotFound
from tallystick_node.core.access import Checked, OlderRules, SetAccess
from tallystick_node.core.agent_deletions import DeleteAgents, NamedDeletion
from tallystick_node.core.branches import Fork
from tallystick_node.core.checkpoint_deletions import DeleteCheckpoints
from tallystick_node.core.copies import CopyAgent
from tallystick_node.core.erasures import EraseAgent
from tallystick_node.core.leases import AcquireLease
from tallystick_node.core.logs import DeleteAgent
from tallystick_node.core.retention import CompactLog, PinCheckpoint, RetentionPolicy, SetRetention
from tallystick_node.core.transactions import Part, Transact
from tallystick_node.core.types import Idempotency, Operation, OperationKind, Refusal
from tallystick_node.encoding.commands import decode_commands, encode_command
from tallystick_node.encoding.fingerprints import with_key
from tallystick_node.storage.state.database import Database
from tallystick_node.storage.state.queries import AtSeq, Head
from tallystick_node.storage.state.verify import verify
from tests.unit.core import script_workflows
from tests.unit.storage.state.helpers import START_MS, append, apply_each, checkpoint, target

SCRIPTS = sorted((Path(__file__).parents[2] / "recorded" / "core" / "database").glob("*.txt"))
INCREMENT = [Operation(OperationKind.INCREMENT, ("n",), b"1")]


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("script", SCRIPTS, ids=lambda path: path.stem)
def test_script(script, tmp_path):
    with closing(Database.open(tmp_path / "state.db")) as database:
        blocks = [block.split("\n---")[0] for block in script.read_text().strip().split("\n\n")]
        found = "\n\n".join(run_block(database, block) for block in blocks) + "\n"
        verify(database._sql)
    if os.environ.get("TALLYSTICK_GOLDEN") == "write":
        script.write_text(found)
    assert found == script.read_text()


def test_there_are_scripts():
    assert SCRIPTS


def run_block(database, block):
    trace = [run_line(database, *line.split()) for line in block.splitlines() if not line.startswith("#")]
    return "\n".join([block, "---", *trace, f"digest {database.digest.hex()[:16]}"])


def run_line(database, verb, *all_words):
    options = dict(word.split("=") for word in all_words if "=" in word)
    words = [word for word in all_words if "=" not in word]
    if verb in script_workflows.VERBS:
        return script_workflows.run_line(database, verb, words, options)
    if verb == "show":
        return show(database, target(words[0], options.get("branch", "main")))
    asked = command_of(database, verb, words, options)
    (command,) = decode_commands(encode_command(Checked(asked, int(options["rules"])) if "rules" in options else asked))
    (applied,) = apply_each(database, command)
    outcome, events = applied.outcome, applied.events
    if isinstance(outcome, OlderRules):
        return f"older than the rules at {outcome.position}, {len(events)} events"
    if isinstance(outcome, Refusal):
        return f"{outcome.reason}: {outcome.message}"
    told = [f"{type(each).__name__.removesuffix('Event')} {getattr(each, 'target', '--')[1]}" for each in events]
    result = getattr(outcome, "transaction", outcome)
    text = f"{', '.join(told) or 'no event'}; at {result.position}"
    text += f", deleted {outcome.deleted}" if hasattr(outcome, "deleted") else ""
    text += f", erasure {outcome.number}" if hasattr(outcome, "number") else ""
    return text + (" (replayed)" if getattr(result, "replayed", False) else "")


def command_of(database, verb, words, options):
    (first, *rest), key, epoch = words, options.get("key", ""), int(options.get("epoch", "0"))
    of, seq = target(first, options.get("branch", "main")), int(options["seq"]) if "seq" in options else None
    log = {"agent": of.agent, "branch": of.branch, "key": key or None}
    known = Idempotency(key, bytes(16)) if key else None
    makers = {
        "erase": lambda: EraseAgent(START_MS, of, f"q/{first}/", known, epoch),
        "drop": lambda: DeleteAgent(START_MS, of, known),
        "append": lambda: append(*[INCREMENT] * int(rest[0] if rest else 1), **log),
        "checkpoint": lambda: checkpoint(rest[0], **log),
        "pin": lambda: PinCheckpoint(START_MS, of, rest[0], is_pinned=True),
        "fork": lambda: Fork(START_MS, of, rest[0], seq),
        "lease": lambda: AcquireLease(START_MS, of, "holder", 60_000),
        "archive": lambda: SetRetention(START_MS, "demo", RetentionPolicy(archive=first)),
        "delete": lambda: with_key(deletion(words, seq, epoch), key),
        "uncheckpoint": lambda: with_key(
            DeleteCheckpoints(START_MS, of, tuple(rest), "missing" in options, None, seq, epoch), key
        ),
        "compact": lambda: compaction(database, of, int(rest[0]), options.get("archive", "")),
        "access": lambda: with_key(SetAccess(START_MS, first.encode(), int(rest[0])), key),
        "copy": lambda: with_key(CopyAgent(START_MS, of, rest[0], expected_seq=seq), key),
    }
    return makers[verb]()


def deletion(words, seq, epoch):
    parts = tuple(Part(target(word[1:]), append(INCREMENT).mutations) for word in words if word[0] == "+")
    prefixes = tuple(word[:-1] for word in words if word[-1] == "*")
    named = [word for word in words if word[0] != "+" and word[-1] != "*"]
    agents = tuple(NamedDeletion(word.rstrip("?"), seq, epoch, word[-1] == "?") for word in named)
    command = DeleteAgents(START_MS, "demo", agents, prefixes)
    return replace(command, transaction=Transact(START_MS, parts, version=2)) if parts else command


def compaction(database, of, seq, archive):
    hash_ = database.reads.read_state(of, AtSeq(seq)).hash
    return CompactLog(START_MS, of, seq + 1, hash_, is_complete=True, archive=archive)


def show(database, of):
    try:
        head = database.reads.read_state(of, Head())
    except NotFound:
        return "no agent"
    seqs = [each.seq for each in database.reads.mutations(of, 0, 100).items]
    taken = [f"{each.name}@{each.seq}" for each in database.reads.checkpoints(of, 0, 100).items]
    return f"{head.seq} {head.state.decode()}, mutations {seqs}, checkpoints {taken}"
