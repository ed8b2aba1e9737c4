"""Commands of the golden scripts of consensus. See test_scripts.py for the file format.

Three nodes and a spare run deterministically: a message takes 1 ms and a sync no time. `a` has the shortest election
timeout, `d` the longest.

Commands:
    start, spare d                 start the three nodes; start the spare
    step SECONDS                   advance time
    propose NODE NAME, fill NODE COUNT      one proposal; COUNT proposals whose outcomes are not shown
    read NODE                      request a linearizable read
    add | promote | remove NODE AT          request a membership change at node AT
    hand_over NODE [TO]            transfer leadership
    isolate NODE, cut ONE OTHER, heal       network faults; `deaf ONE OTHER` drops messages from ONE to OTHER
    crash NODE, restart NODE
    keep_little                    before `start`: journals keep no entries for slow members
    log, extent                    each node's entries as index.term, `|` after the committed ones; the first and last

The output shows changes of role, term, leader and membership with their times, responses to callers, and snapshot
requests and installations.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from copy import replace
from functools import partial
from itertools import permutations
from typing import Final

from tallystick._generated.peer_pb2 import MemberChange, RaftMessage
from tallystick_node.consensus.members import Member as ClusterMember
from tallystick_node.consensus.proposals import Applied, Refused
from tallystick_node.consensus.replica import AddressedMessages, Outcome
from tallystick_node.consensus.tuning import Tuning
from tallystick_node.sim.disk import SimFiles
from tests.unit.consensus.helpers import Clock, IndexMachine, Member, install

NAMES: Final = "abc"
SPARE: Final = "d"
BEGIN_S: Final = 1000.0
_TICK_S: Final = 0.001
TUNING: Final = Tuning(
    heartbeat_s=0.05,
    election_min_s=0.2,
    election_max_s=0.4,
    append_batch_bytes=150,
    journal_tail_entries=10,
    journal_kept_bytes=8192,
)
"""Small messages and journals: entries are sent in several parts, and who was away needs a copy of the state."""


class _Certain(random.Random):
    """Draws the same each time."""

    def __init__(self, value: float) -> None:
        super().__init__(1)
        self._value = value

    def random(self) -> float:
        return self._value


class _Node:
    """A node that runs, or is down; then `member` is None."""

    def __init__(self, name: str, clock: Clock) -> None:
        self.name = name
        self.tuning = TUNING
        self.machine = IndexMachine()
        self.installed_count = 0
        self.member: Member | None = None
        self._clock = clock
        self._files = SimFiles(random.Random(1))

    def start(self) -> None:
        self.member = Member(
            "",
            name=self.name,
            files=self._files,
            machine=self.machine,
            tuning=self.tuning,
            clock=self._clock,
            segment_bytes=1024,
            first=NAMES,
            rng=_Certain(min(0.9, (NAMES + SPARE).index(self.name) * 0.4)),
        )

    def crash(self) -> None:
        self.member = None
        self._files.crash()


class Stage:
    """Runs commands and writes down what comes of them."""

    def __init__(self) -> None:
        self._clock = Clock()
        self._nodes = {name: _Node(name, self._clock) for name in NAMES + SPARE}
        self._cuts: set[tuple[str, str]] = set()
        self._links: set[tuple[str, str]] = set()
        self._letters: list[tuple[str, str, bytes]] = []
        self._named: dict[bytes, str] = {}
        self._count = 0
        self._shown = {name: ["is down", "", f"has members {' '.join(NAMES)}", ""] for name in self._nodes}
        self._commands: dict[str, Callable[..., None]] = {
            "start": lambda: self._start(*NAMES),
            "spare": self._start,
            "step": self._step,
            "propose": self._propose,
            "fill": self._fill,
            "read": lambda name: self._member(name).replica.begin_read(),
            "add": partial(self._change, MemberChange.KIND_ADD),
            "promote": partial(self._change, MemberChange.KIND_PROMOTE),
            "remove": partial(self._change, MemberChange.KIND_REMOVE),
            "hand_over": lambda name, to=None: self._member(name).replica.transfer_leadership(to),
            "isolate": self._isolate,
            "cut": lambda one, other: self._cut((one, other), (other, one)),
            "deaf": lambda one, other: self._cut((one, other)),
            "heal": self._heal,
            "crash": self._crash,
            "restart": self._start,
            "keep_little": self._keep_little,
            "log": self._log,
            "extent": self._extent,
        }
        self.lines: list[str] = []

    def run(self, line: str) -> None:
        """One command."""
        command, *arguments = line.split()
        self._commands[command](*arguments)
        self._look()

    def _write(self, line: str) -> None:
        self.lines.append(f"{self._clock.now_s - BEGIN_S:.2f} {line}")

    def _member(self, name: str) -> Member:
        member = self._nodes[name].member
        assert member is not None, f"{name} is down"
        return member

    # How time passes.

    def _step(self, seconds: str) -> None:
        end_s = self._clock.now_s + float(seconds)
        while self._clock.now_s < end_s - 1e-4:
            self._clock.now_s += _TICK_S
            self._tick()
            self._look()

    def _tick(self) -> None:
        letters, self._letters = self._letters, []
        for source, target, data in letters:
            if (source, target) in self._links:
                self._member(target).receive(source, RaftMessage.FromString(data))
        for name, node in self._nodes.items():
            if node.member is not None:
                self._work(name, node, node.member)

    def _work(self, name: str, node: _Node, member: Member) -> None:
        replica = member.replica
        if replica.wanted_index:
            self._fetch(name, node, member)
        self._send(name, member.settle())
        for proposal_id, verdict in replica.pop_outcomes():
            self._tell(name, proposal_id, verdict)
        if replica.take_read() is not None:
            self._write(f"{name} reads at {node.machine.applied_index}")
        replica.compact()

    def _send(self, name: str, messages: AddressedMessages) -> None:
        self._letters += [(name, target, message.SerializeToString()) for target, message in messages]

    def _tell(self, name: str, proposal_id: bytes, verdict: Outcome[bytes]) -> None:
        what = self._named.get(proposal_id)
        if what is None:
            return
        match verdict:
            case Applied(result=index):
                self._write(f"{name} tells: {what} is at {int(index)}")
            case Refused(reason=reason):
                self._write(f"{name} tells: {what} is refused, {reason}")
            case _:
                self._write(f"{name} tells: {what} is undecided")

    def _fetch(self, name: str, node: _Node, member: Member) -> None:
        """Take a copy of the state from a peer that has enough."""
        for source in self._nodes.values():
            is_joined = {(name, source.name), (source.name, name)} <= self._links
            if source.member and is_joined and source.machine.applied_index >= member.replica.wanted_index:
                install(source.member, member)
                node.installed_count += 1
                return

    # What is shown.

    def _look(self) -> None:
        for name, node in self._nodes.items():
            shown = self._shown[name]
            for place, state in enumerate((_role(node), _wanted(node), _members(node), _installed(node))):
                if state is not None and state != shown[place]:
                    shown[place] = state
                    if state:
                        self._write(f"{name} {state}")

    def _log(self) -> None:
        for name, node in self._nodes.items():
            if name in NAMES or node.member is not None:
                self._write(f"{name} has {_entries(node.member) if node.member is not None else 'no power'}")

    def _extent(self) -> None:
        for name, node in self._nodes.items():
            if node.member is not None:
                journal = node.member.journal
                extent = f"{journal.first_index}..{journal.last_index}, applied {node.machine.applied_index}"
                self._write(f"{name} has {extent}, decided {node.member.raft.commit_index}")

    # What is done.

    def _start(self, *names: str) -> None:
        for name in names:
            self._nodes[name].start()
        self._relink()

    def _crash(self, name: str) -> None:
        self._nodes[name].crash()
        self._relink()

    def _keep_little(self) -> None:
        for node in self._nodes.values():
            node.tuning = replace(node.tuning, journal_tail_entries=4, journal_kept_bytes=0)

    def _propose(self, node: str, name: str) -> None:
        proposal_id = name.encode().rjust(16, b".")
        self._named[proposal_id] = name
        self._member(node).replica.propose(proposal_id, name.encode())

    def _fill(self, node: str, count: str) -> None:
        for _ in range(int(count)):
            self._count += 1
            proposal_id = self._count.to_bytes(16, "big")
            self._member(node).replica.propose(proposal_id, proposal_id[-2:] * 8)
            self._step("0.01")

    def _change(self, kind: MemberChange.Kind.ValueType, name: str, at: str) -> None:
        self._count += 1
        proposal_id = b"change" + self._count.to_bytes(10, "big")
        self._named[proposal_id] = f"{MemberChange.Kind.Name(kind).removeprefix('KIND_').lower()} {name}"
        change = MemberChange(kind=kind, member=ClusterMember(name).to_proto())
        self._member(at).replica.propose_change(proposal_id, change)

    def _cut(self, *links: tuple[str, str]) -> None:
        self._cuts.update(links)
        self._relink()

    def _isolate(self, name: str) -> None:
        self._cut(*(link for link in permutations(self._nodes, 2) if name in link))

    def _heal(self) -> None:
        self._cuts.clear()
        self._relink()

    def _relink(self) -> None:
        """Tell the nodes that run which links are new, and which are gone."""
        up = [name for name, node in self._nodes.items() if node.member is not None]
        before, self._links = self._links, set(permutations(up, 2)) - self._cuts
        for source, target in sorted(before ^ self._links):
            node = self._nodes[source].member
            if node is not None:
                is_new = (source, target) in self._links
                (node.replica.peer_connected if is_new else node.replica.peer_disconnected)(target)


def _role(node: _Node) -> str:
    if node.member is None:
        return "is down"
    raft = node.member.raft
    if raft.is_leader:
        return f"leads in term {raft.term}"
    if raft.is_candidate:
        return f"asks for votes in term {raft.term}"
    return f"follows {raft.leader_id or 'nobody'} in term {raft.term}"


def _wanted(node: _Node) -> str | None:
    """None: it cannot be seen."""
    if node.member is None:
        return None
    return f"wants a copy that reaches {node.member.replica.wanted_index}" if node.member.replica.wanted_index else ""


def _members(node: _Node) -> str | None:
    if node.member is None:
        return None
    members = (member.node_id + "(learner)" * member.is_learner for member in node.member.replica.members.all)
    return f"has members {' '.join(members)}"


def _installed(node: _Node) -> str:
    return f"goes on behind its copy no. {node.installed_count}" if node.installed_count else ""


def _entries(member: Member) -> str:
    journal, commit_index = member.journal, member.raft.commit_index
    indexes = range(journal.first_index, journal.last_index + 1)
    return "".join(f"{i}.{journal.term_at(i)}{' | ' if i == commit_index else ' '}" for i in indexes).rstrip()
