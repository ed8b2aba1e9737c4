"""Clients that edit one shared document, and checks of its final content.

- Each added element is unique and added once. None may be lost, duplicated, invented, or reappear after its deletion
  was acknowledged.
- An edit is acknowledged when a flush that began after it returns. Edits in transit when their replica closes stay
  undecided.
- Every acknowledged edit is in the document, unless it was handed back to its author or a node keeps it aside. An edit
  that was handed back as not stored is not in it.
- A replica that is opened with a cursor, and a saved version, have every acknowledged edit that the editor's replica
  had at its flush. That includes the edits of others, and its own ones unless it has begun at a node without them.
- Editors remove elements of others from the list and the text. A removal takes only the element that its author saw.
"""

from __future__ import annotations

import asyncio
import json
import random
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from tallystick import Client, Cursor
from tallystick._model.json import JSON
from tallystick.contexts import Change, ChangeKind, Refusal
from tallystick.contexts.context import Ack, Context
from tallystick.errors import NotFound, Reason, Refused, Unavailable, Undecided
from tallystick_node.sim.cluster import SimCluster

NAME: Final = "shared"
EDITORS: Final = 2
PAUSE_S: Final = 0.3
"""Average time between two operations of an editor."""
CALL_S: Final = 4.0
FLUSH_S: Final = 2.0
EQUAL_S: Final = 5.0
"""Time in which the nodes of a healed cluster must have identical documents."""
_LOOK_S: Final = 0.1
_VERSIONS: Final = 0.03
"""Share of operations after which an editor saves a version."""
_MAP, _LIST, _TEXT, _SET, _COUNTER = "map", "list", "text", "set", "counter"
_PLAIN: Final = (_MAP, _LIST, _TEXT)
"""Kinds that `show` returns as `to_json` does; nodes do not know the others."""


class Edit(NamedTuple):
    """Element that was added to a root of this kind, or removed from it."""

    kind: str
    element: str
    is_added: bool = True


class _Flushed(NamedTuple):
    """The cursor of a flush, and the edits that it has to cover."""

    cursor: Cursor
    edits: list[Edit]


@dataclass
class EditRecords:
    """Edits and their outcomes.

    Attributes:
        made: all edits.
        local, quorum: edits acknowledged as stored by a node, and by a majority.
        disk: edits acknowledged as stored on the disk of the client.
        handed_back: edits that were handed back or kept aside, without those of the counter.
        uncounted: sum of the additions to the counter that were.
        not_stored: additions that were handed back with the promise that no node has them.
        versions: minimum content of each saved version, by name.
        wrong: wrong answers.
    """

    made: dict[Edit, None] = field(default_factory=dict)
    local: dict[Edit, None] = field(default_factory=dict)
    quorum: dict[Edit, None] = field(default_factory=dict)
    disk: dict[Edit, None] = field(default_factory=dict)
    versions: dict[str, list[Edit]] = field(default_factory=dict)
    handed_back: set[Edit] = field(default_factory=set)
    uncounted: int = 0
    not_stored: set[Edit] = field(default_factory=set)
    wrong: list[str] = field(default_factory=list)

    def take_back(self, changes: Sequence[Change]) -> None:
        """Record the changes of an edit that was handed back or kept aside."""
        self.handed_back.update(edits_in(changes))
        for change in changes:
            if change.path.startswith(f"/{_COUNTER}") and change.kind is ChangeKind.SET:
                self.uncounted += max(0, _sum_of(change.new) - _sum_of(change.old))

    def take_promise(self, refusal: Refusal) -> None:
        """Record what a refusal promises, and complain about one that no compaction explains."""
        if refusal.error.reason is not Reason.EPOCH_CONFLICT:
            self.wrong.append(f"an edit of {refusal.cause} was refused: {refusal.error}")
        if not refusal.may_be_stored:
            self.not_stored.update(edit for edit in edits_in(refusal.changes) if edit.is_added)


def _sum_of(slots: JSON) -> int:
    return sum(map(_sum_of, slots.values())) if isinstance(slots, dict) else slots if isinstance(slots, int) else 0


def edits_in(changes: Iterable[Change]) -> Iterator[Edit]:
    """Yield the edits that changes tell of, as a program would read them."""
    for change in changes:
        _, kind, *keys = change.path.split("/")
        is_added = change.kind in (ChangeKind.SET, ChangeKind.INSERT)
        if kind in (_MAP, _SET):
            keys = keys or (list(change.new) if isinstance(change.new, dict) else [])
            yield from (
                Edit(kind, json.loads(key.rpartition("#")[0]) if kind == _SET else key, is_added) for key in keys
            )
        elif kind in (_LIST, _TEXT):
            new, old = elements({kind: change.new}), elements({kind: change.old})
            yield from (*(new - old), *(edit._replace(is_added=False) for edit in old - new))


Edits = defaultdict[bytes, EditRecords]
"""Records by guid, since the document may be deleted and recreated with the same name."""


class Editor:
    """Client that edits the document.

    Args:
        is_roaming: its replica is stored on its own disk.
    """

    def __init__(
        self,
        cluster: SimCluster,
        edits: Edits,
        name: str,
        rng: random.Random,
        *,
        is_roaming: bool = False,
    ) -> None:
        self._cluster = cluster
        self._edits = edits
        self._is_roaming = is_roaming
        self._acks: Sequence[Ack] = ("disk", "disk", "quorum") if is_roaming else ("local", "quorum")
        self.records = EditRecords()
        self.on_disk: dict[Edit, None] = {}
        """This editor's edits that were acknowledged as stored on its disk."""
        self._name = name
        self._rng = rng
        self._count = 0
        self._replicas = 0
        self._pending: list[Edit] = []
        """Edits of the current replica that no majority has acknowledged, in order."""
        self._flushed: _Flushed | None = None
        self._lacked: set[Edit] = set()
        """Acknowledged edits of this editor's earlier replicas that the current one has begun without."""

    async def run(self, client: Client, ends_s: float) -> None:
        """Edit until `ends_s`, with a new replica from time to time."""
        while self._cluster.now_s < ends_s:
            try:
                async with client.context(NAME, create=False, timeout_s=CALL_S) as context:
                    await self.edit(context, min(ends_s, self._cluster.now_s + self._rng.uniform(1.0, 15.0)))
            except NotFound, Unavailable:
                await asyncio.sleep(self._rng.expovariate(1 / PAUSE_S))
            self._pending.clear()

    def keep_pending(self) -> None:
        """Keep only pending edits that are on disk, after the process of a stored replica ended."""
        self._pending = [edit for edit in self._pending if edit in self.on_disk]

    async def edit(self, context: Context, ends_s: float) -> None:
        """Edit a replica until `ends_s`.

        Raises:
            NotFound: the document was deleted.
            Unavailable: no writer id is available.
        """
        self._replicas += 1
        if self.records is not self._edits[context.guid]:
            self.records = self._edits[context.guid]
            self._pending.clear()  # these were edits of a deleted document
        self._lacked = self._own() - elements(context.to_json()).keys()
        context.on_refused(self._on_refused)
        while self._cluster.now_s < ends_s:
            await asyncio.sleep(self._rng.expovariate(1 / PAUSE_S))
            action: Callable[[Context], None] = self._rng.choices(
                (self._put, self._append, self._write, self._add, self._count_up, self._take, self._drop, self._cut),
                (4, 3, 3, 2, 2, 3, 1, 1),
            )[0]
            made = len(self._pending)
            try:
                with context.transaction(cause=self._name):
                    for _ in range(self._rng.choice((1, 1, 1, 5))):
                        action(context)
            except Unavailable:  # no writer id is available, so the transaction was rolled back
                del self._pending[made:]
                raise
            if self._rng.random() < 0.4:
                await self._flush(context, self._rng.choice(self._acks))
            if self._is_roaming:
                continue
            if self._flushed is not None and self._flushed.cursor.guid == context.guid and self._rng.random() < 0.1:
                await self._read_back(*self._flushed)
            if self._rng.random() < _VERSIONS:
                await self._save_version(context)

    def _on_refused(self, refusal: Refusal) -> None:
        self.records.take_back(refusal.changes)
        if not self._is_roaming:  # a process that is killed before its store has the refusal sends the edit again
            self.records.take_promise(refusal)

    async def _flush(self, context: Context, level: Ack) -> None:
        edits = list(self._pending)
        try:
            cursor = await context.flush(ack=level, timeout_s=FLUSH_S)
        except Unavailable:
            return
        except NotFound:  # the document was deleted
            raise
        except Refused as error:
            if error.reason is not Reason.EPOCH_CONFLICT:
                self.records.wrong.append(f"an edit of {self._name} was refused: {error}")
            return
        if level == "disk":
            self.records.disk.update(dict.fromkeys(edits))
            self.on_disk.update(dict.fromkeys(edits))
            return
        self.records.local.update(dict.fromkeys(edits))
        if level == "quorum":
            self.records.quorum.update(dict.fromkeys(edits))
            del self._pending[: len(edits)]
            self._flushed = _Flushed(cursor, self._contained(context))

    async def _save_version(self, context: Context) -> None:
        name, contained = f"{self._name}-{self._count}", self._contained(context)
        try:
            await context.save_version(name, timeout_s=FLUSH_S)
        except Unavailable, Undecided, Refused:  # a retry may find a version of an earlier attempt with other content
            return
        self.records.versions[name] = contained

    def _own(self) -> set[Edit]:
        """Return the editor's own acknowledged edits."""
        return {edit for edit in self.records.quorum if edit.element.startswith(self._name)}

    def _contained(self, context: Context) -> list[Edit]:
        """Return the acknowledged edits that the replica has, or ought to have."""
        own, seen = self._own() - self._lacked, elements(context.to_json())
        return [edit for edit in self.records.quorum if edit in own or seen[edit]]

    async def _read_back(self, cursor: Cursor, edits: Sequence[Edit]) -> None:
        """Check that a new replica from any node, opened with a cursor, has all edits acknowledged up to it."""
        records = self.records
        node_id = self._rng.choice(self._cluster.node_ids)
        try:
            async with (
                self._cluster.connect("demo", nodes=[node_id], timeout_s=CALL_S, actor=self._name) as client,
                client.context(NAME, create=False, after=cursor) as context,
            ):
                seen = elements(context.to_json())
                if context.guid != cursor.guid:
                    return
        except NotFound, Unavailable:
            return
        for edit in edits:
            if _must_be_there(edit, records) and not seen[edit]:
                records.wrong.append(f"{edit} is missing at {node_id}, although the cursor of a flush should cover it")

    # Edits.

    def _put(self, context: Context) -> None:
        edit = self._made(Edit(_MAP, self._element()))
        context.map(_MAP)[edit.element] = self._count

    def _append(self, context: Context) -> None:
        context.list(_LIST).append(self._made(Edit(_LIST, self._element())).element)

    def _write(self, context: Context) -> None:
        edit = self._made(Edit(_TEXT, self._element()))
        context.text(_TEXT).append(f"{edit.element};")

    def _add(self, context: Context) -> None:
        context.set(_SET).add(self._made(Edit(_SET, self._element())).element)

    def _count_up(self, context: Context) -> None:
        self._made(Edit(_COUNTER, self._element()))
        context.counter(_COUNTER).add(1)

    def _take(self, context: Context) -> None:
        own = [key for key in context.map(_MAP) if key.startswith(f"{self._name}.")]
        if own:
            element = self._rng.choice(own)
            self._made(Edit(_MAP, element, is_added=False))
            del context.map(_MAP)[element]

    def _drop(self, context: Context) -> None:
        if items := context.list(_LIST):
            index = self._rng.randrange(len(items))
            self._made(Edit(_LIST, str(items[index]), is_added=False))
            del items[index]

    def _cut(self, context: Context) -> None:
        if words := str(context.text(_TEXT)).split(";")[:-1]:
            index = self._rng.randrange(len(words))
            self._made(Edit(_TEXT, words[index], is_added=False))
            start = sum(len(word) + 1 for word in words[:index])
            context.text(_TEXT).delete(start, start + len(words[index]) + 1)

    def _made(self, edit: Edit) -> Edit:
        self.records.made[edit] = None
        self._pending.append(edit)
        return edit

    def _element(self) -> str:
        self._count += 1
        return f"{self._name}.{self._replicas}.{self._count}"


def elements(content: dict[str, JSON]) -> Counter[Edit]:
    """Count each element of a document."""
    found: Counter[Edit] = Counter()
    for kind, root in content.items():
        match kind, root:
            case "map", dict():
                found.update(Edit(kind, key) for key in root)
            case (("list" | "set"), list()):
                found.update(Edit(kind, str(element)) for element in root)
            case "text", str():
                found.update(Edit(kind, token) for token in root.split(";") if token)
    return found


async def judge(cluster: SimCluster, records: EditRecords, living: Collection[str]) -> list[str]:
    """Return violated guarantees. Call it after the cluster is healed.

    Args:
        living: nodes that still answer. Edits that only another node had, or one that lost documents, may be missing.
    """
    contents = await _equal(cluster, living)
    if contents is None:
        return [
            f"the documents of the nodes differ {EQUAL_S} s after all was healed: {await _differing(cluster, living)}"
        ]
    async with cluster.connect("demo", nodes=list(living), actor="judge") as client:
        for late in (await client.stored_context(NAME).late_edits()).edits:
            records.take_back(late.changes)
    has_lost = any(node.machine.has_lost_documents for node in cluster.nodes.values())
    is_whole = len(living) == len(cluster.node_ids) and not has_lost
    complaints = list(complaints_of(contents, records, records.local if is_whole else records.quorum))
    return [*records.wrong, *complaints, *await _of_versions(cluster, records, living)]


async def _of_versions(cluster: SimCluster, records: EditRecords, living: Collection[str]) -> list[str]:
    """Check that versions are identical at every node, and have the edits acknowledged before."""
    complaints: list[str] = []
    shown: dict[str, JSON] = {}
    for node_id in living:
        async with cluster.connect("demo", nodes=[node_id], actor="judge") as client:
            for name, own in records.versions.items():
                content = await client.stored_context(NAME).show(name)
                if shown.setdefault(name, content) != content:
                    complaints.append(f"version {name} is another at {node_id}")
                seen = elements(content) if isinstance(content, dict) else Counter[Edit]()
                complaints += [
                    f"{edit} was acknowledged and is not in version {name}"
                    for edit in own
                    if edit.kind in _PLAIN and _must_be_there(edit, records) and not seen[edit]
                ]
    return complaints


async def _equal(cluster: SimCluster, living: Collection[str]) -> dict[str, JSON] | None:
    """Wait until all nodes have the same document, and return it."""
    limit_s = cluster.now_s + EQUAL_S
    while True:
        contents = [await _content(cluster, node_id) for node_id in living]
        if all(content == contents[0] for content in contents):
            return contents[0]
        if cluster.now_s > limit_s:
            return None
        await asyncio.sleep(_LOOK_S)


async def _differing(cluster: SimCluster, living: Collection[str]) -> str:
    """Describe the elements that only some nodes have."""
    found = {node_id: elements(await _content(cluster, node_id)) for node_id in living}
    shared = set.intersection(*(set(each) for each in found.values()))
    return "; ".join(
        f"{node_id} alone has {sorted(map(str, each.keys() - shared))[:5]}" for node_id, each in found.items()
    )


async def _content(cluster: SimCluster, node_id: str) -> dict[str, JSON]:
    async with (
        cluster.connect("demo", nodes=[node_id], actor="judge") as client,
        client.context(NAME, create=False) as context,
    ):
        return context.to_json()


def complaints_of(content: dict[str, JSON], records: EditRecords, kept: Collection[Edit]) -> Iterator[str]:
    """Yield errors in the content of a document. `kept` are edits that must not be lost."""
    seen = elements(content)
    for edit, count in seen.items():
        if edit not in records.made:
            yield f"{edit} is there and nobody made it"
        elif count > 1:
            yield f"{edit} is there {count} times"
        if edit in records.not_stored:
            yield f"{edit} is there, though it was handed back as not stored"
        if (removal := edit._replace(is_added=False)) in kept and removal not in records.handed_back:
            yield f"{edit} is there, though its end was acknowledged"
    for edit in kept:
        if _must_be_there(edit, records) and not seen[edit]:
            yield f"{edit} was acknowledged and is not there, though nobody who saw it removed it"
    total = content.get(_COUNTER, 0)
    least, most = (sum(edit.kind == _COUNTER for edit in edits) for edits in (kept, records.made))
    least -= records.uncounted
    if not isinstance(total, int | float) or not least <= total <= most:
        yield f"the counter is at {total}, and between {least} and {most} were counted"
    yield from _of_order(content)


def _must_be_there(edit: Edit, records: EditRecords) -> bool:
    is_removed = edit._replace(is_added=False) in records.made
    return edit.is_added and edit.kind != _COUNTER and not is_removed and edit not in records.handed_back


def _of_order(content: dict[str, JSON]) -> Iterator[str]:
    """Check that the appends of each replica are in their original order.

    A client's next replica may not have its last appends yet. Appends that do not know each other are in any order.
    """
    for kind in (_LIST, _TEXT):
        last: dict[str, int] = {}
        root = content.get(kind) or ""
        for element in root.split(";")[:-1] if isinstance(root, str) else root if isinstance(root, list) else ():
            name, _, number = str(element).rpartition(".")
            if not number.isdigit():  # a garbled element, which nobody made
                continue
            if int(number) < last.get(name, 0):
                yield f"{element} stands behind {name}.{last[name]} in the {kind}"
            last[name] = int(number)
