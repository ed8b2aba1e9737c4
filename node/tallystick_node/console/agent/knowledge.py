"""The logs and contexts that had been read at a point of a log, and whether they have changed since."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TypeAlias

from tallystick import Agent, ChangeKind, Client, Denied, Invalid, Observed, ObservedContext, ObservedLog
from tallystick_node.console import limits
from tallystick_node.console.agent.log_reads import read_backward

Source: TypeAlias = ObservedLog | ObservedContext
Key: TypeAlias = tuple[str, str]
"""An agent and a branch, or a context and ""."""


@dataclass(frozen=True, slots=True)
class Read:
    """A log or context that `actor` had read before the mutation or checkpoint at `seq`."""

    source: Source
    actor: str
    seq: int


@dataclass(slots=True)
class Knowledge:
    """The reads up to a point, newest first.

    Attributes:
        searched_from: the mutations from this seq on were searched; 1: all.
        checkpoint: the checkpoint whose reads stand for older mutations, or "".
    """

    searched_from: int
    reads: dict[Key, Read] = field(default_factory=dict)
    checkpoint: str = ""

    def add_older(self, observed: Observed | None, actor: str, seq: int) -> None:
        """Add reads that were recorded before all that were added."""
        sources: list[Source] = [*observed.logs, *observed.contexts] if observed else []
        for source in sources:
            key = key_of(source)
            if key[0].startswith("tallystick."):  # questions and pauses, which have no page
                continue
            newer = self.reads.get(key)
            if newer is None and len(self.reads) >= limits.AGENT_ITEMS:
                continue
            if newer is None or (newer.actor != actor and _is_further(source, newer.source)):
                self.reads[key] = Read(source, actor, seq)


@dataclass(frozen=True, slots=True)
class Since:
    """The change of a source since it was read: None if there is none. A log ends at `seq` now.

    Attributes:
        refusal: the reason why the nodes don't report it, or "".
    """

    kind: ChangeKind | None = None
    seq: int = 0
    refusal: str = ""

    @property
    def is_there(self) -> bool:
        """Whether the source still exists, and may be read."""
        return not self.refusal and self.kind in (None, ChangeKind.MORE)


def key_of(source: Source) -> Key:
    """Return the name of a log or context."""
    return (source.agent, source.branch) if isinstance(source, ObservedLog) else (source.name, "")


def _is_further(one: Source, other: Source) -> bool:
    return isinstance(one, ObservedLog) and isinstance(other, ObservedLog) and one.seq > other.seq


async def read_knowledge(agent: Agent, seq: int, oldest: int) -> Knowledge:
    """Return the reads that the log has recorded up to a seq. Each mutation has those since the one before."""
    known = Knowledge(searched_from=seq + 1)
    async for mutation in read_backward(agent, seq, oldest):
        known.add_older(mutation.mutation.observed, mutation.actor, mutation.seq)
        known.searched_from = mutation.seq
    if known.searched_from > 1:
        # A checkpoint at the point itself was taken after its mutation, and may have later reads.
        checkpoint = (await agent.read(seq=max(seq - 1, oldest), paths=["/-"])).checkpoint
        if checkpoint is not None and checkpoint.observed:
            known.add_older(checkpoint.observed, checkpoint.actor, checkpoint.seq)
            known.checkpoint = checkpoint.name
    return known


async def read_changes(client: Client, sources: list[Source]) -> dict[Key, Since]:
    """Return how each source has changed since it was read."""
    logs = tuple(each for each in sources if isinstance(each, ObservedLog))
    contexts = tuple(each for each in sources if isinstance(each, ObservedContext))
    try:
        changes = await client.changed(Observed(logs, contexts))
    except (Denied, Invalid) as error:  # writers may record anything as read
        if len(sources) == 1:
            refusal = "no right to read" if isinstance(error, Denied) else "invalid record"
            return {key_of(sources[0]): Since(refusal=refusal)}
        return {key: since for each in sources for key, since in (await read_changes(client, [each])).items()}
    found = {key_of(each): Since() for each in sources}
    found |= {(each.agent, each.branch): Since(each.kind, each.seq) for each in changes.logs}
    return found | {(each.name, ""): Since(each.kind) for each in changes.contexts}
