"""Nodes that convert the same late edits agree, however a client has grouped them, and lose none."""

import json
import operator
import random
from contextlib import ExitStack, closing

import pytest
from pycrdt import Array, Map, Text, XmlElement, XmlFragment, XmlText, merge_updates

from tallystick._generated import worker_pb2
from tallystick_node.contexts.documents import epochs, late_updates, seal
from tallystick_node.contexts.documents.database import DocumentDatabase
from tallystick_node.contexts.updates.renumbering import Renumbering
from tallystick_node.storage.errors import DiskFullError
from tests.unit.contexts.documents.helpers import FIRST, Asker, Refused, Replica, rebuild, start


@pytest.fixture
def nodes(tmp_path):
    found = []
    for name in "ab":
        (tmp_path / name).mkdir()
        found.append(Asker(tmp_path / name))
    yield found
    with ExitStack() as stack:
        for node in found:
            stack.enter_context(closing(node.desk))


def compact(nodes, *updates):
    """Start the second epoch on all nodes, from a document of these updates; return its base."""
    for node in nodes:
        for update in updates:
            node.merge(update, origin=worker_pb2.ORIGIN_PEER)
    base = rebuild(nodes[0])
    for node in nodes:
        start(node, base)
    return base


def late(node, *updates, writer=FIRST):
    merged = node.merge(merge_updates(*updates), epoch=2, carry_over=True, writer=writer)
    assert not merged.is_unconverted
    return merged


def exchange(nodes):
    for update in [node.whole(epoch=2) for node in nodes]:
        for node in nodes:
            node.merge(update, epoch=2, origin=worker_pb2.ORIGIN_PEER)


def content(*updates):
    """Values and formatting of a document."""
    replica = Replica(FIRST + 99)
    for update in updates:
        replica.hear(update)
    characters = [(character, marks) for piece, marks in replica.text().diff() for character in piece]
    return replica.map().to_py(), replica.sequence().to_py(), characters


def edit_at_random(replica, rng):
    target = rng.choice((replica.map(), replica.sequence(), replica.text()))
    while not isinstance(target, Text) and rng.random() < 0.6:
        inside = [target[key] for key in sorted(target.keys())] if isinstance(target, Map) else list(target)
        target = rng.choice([value for value in inside if isinstance(value, (Map, Array, Text))] or [target])
    value = rng.choice((rng.randrange(1000), "s", {"k": [1.5]}, b"\x00", Map({"a": 1}), Array([1, 2]), Text("in")))
    if isinstance(target, Map):
        key = rng.choice("abcd")
        if key in target and rng.random() < 0.3:
            del target[key]
        else:
            target[key] = value
    elif isinstance(target, Array):
        at = rng.randint(0, len(target))
        if at < len(target) and rng.random() < 0.4:
            del target[at : rng.randint(at + 1, min(at + 3, len(target)))]
        else:
            target.insert(at, value)
    else:
        text = str(target)
        low, high = (len(text[:at].encode()) for at in sorted(rng.randint(0, len(text)) for _ in range(2)))
        marks = {rng.choice("bi"): rng.choice((True, None))}
        if low == high or rng.random() < 0.6:
            target.insert(low, rng.choice(("x", "yz", "é😀", "word")), rng.choice((None, marks)))
        elif rng.random() < 0.5:
            del target[low:high]
        else:
            target.format(low, high, marks)


def edits_at_random(replica, rng, count):
    for _ in range(count):
        with replica.doc.transaction():
            for _ in range(rng.choice((1, 1, 3))):
                edit_at_random(replica, rng)
    return replica.take()


def send_in_groups(node, rng, edits_by_writer):
    """Send edits as clients do: in any groups, some of them again, and to a node that restarts."""
    sent = dict.fromkeys(edits_by_writer, 0)
    while writers := [writer for writer, edits in edits_by_writer.items() if sent[writer] < len(edits)]:
        writer = rng.choice(writers)
        first, sent[writer] = max(sent[writer] - rng.choice((0, 0, 2)), 0), sent[writer] + rng.randint(1, 5)
        late(node, *edits_by_writer[writer][first : sent[writer]], writer=writer)
        if rng.random() < 0.1:
            node.reopen()


@pytest.mark.long(keep=2)
@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(20), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(20, 50))])
def test_random_late_edits_have_the_effect_that_they_would_have_had_in_the_old_epoch(nodes, seed):
    rng = random.Random(seed)
    writers = [FIRST, FIRST + 1, FIRST + 2]
    rng.shuffle(writers)
    first, second, online = replicas = [Replica(writer) for writer in writers]
    sealed = []
    for _ in range(3):
        made = [update for replica in replicas for update in edits_at_random(replica, rng, 12)]
        for replica in replicas:
            for update in made:
                replica.hear(update)
        sealed += made
    sealed += edits_at_random(online, rng, 10)  # the others don't know these
    base = compact(nodes, *sealed)
    assert seal.sealed_of(base).renumbering
    assert content(base) == content(*sealed)
    edits = {replica.writer: edits_at_random(replica, rng, 25) for replica in (first, second)}

    send_in_groups(nodes[0], rng, {first.writer: edits.pop(first.writer)})
    assert content(nodes[0].whole(epoch=2)) == content(*sealed, first.doc.get_update())

    send_in_groups(nodes[0], rng, edits)
    for replica in (second, first):
        late(nodes[1], replica.doc.get_update(), writer=replica.writer)
    assert content(nodes[0].whole(epoch=2)) == content(nodes[1].whole(epoch=2))
    digest = nodes[0].describe(epoch=2).digest
    nodes[0].reopen()
    assert digest == nodes[0].describe(epoch=2).digest == nodes[1].describe(epoch=2).digest


def test_late_edits_that_two_nodes_got_in_different_groups_are_kept(nodes):
    replica = Replica()
    base = compact(nodes, replica.edit(lambda: replica.sequence().append("early")))
    first = replica.set("late", 1)
    second = replica.edit(lambda: replica.sequence().append("later"))

    alone, together = late(nodes[0], first), late(nodes[1], first, second)

    wanted = ({"late": 1}, ["early", "later"], [])
    assert content(base, alone.update, together.update) == content(base, together.update, alone.update) == wanted


def test_a_node_converts_the_rest_of_a_group_whose_start_a_peer_has_converted(nodes):
    replica = Replica()
    compact(nodes, replica.set("early", 1))
    edits = [replica.edit(lambda piece=piece: replica.text().insert(len(replica.text()), piece)) for piece in "ab"]
    late(nodes[0], edits[0])
    exchange(nodes)

    pushed = late(nodes[1], *edits).update
    nodes[0].merge(pushed, epoch=2, origin=worker_pb2.ORIGIN_PEER)

    assert [json.loads(node.json(epoch=2))["essay"] for node in nodes] == ["ab", "ab"]


def test_late_insertions_keep_their_order_in_text_that_was_deleted_meanwhile(nodes):
    away, online = Replica(), Replica(FIRST + 1)
    written = away.edit(lambda: away.text().insert(0, "<--->"))
    online.hear(written)
    compact(nodes, written, online.edit(lambda: online.text().__delitem__(slice(1, 4))))

    for at, piece in ((2, "b"), (4, "c"), (1, "a")):
        late(nodes[0], away.edit(lambda at=at, piece=piece: away.text().insert(at, piece)))

    assert json.loads(nodes[0].json(epoch=2))["essay"] == "<abc>"


def test_a_conversion_does_not_depend_on_late_edits_of_other_writers(nodes):
    one, other = Replica(), Replica(FIRST + 1)
    other.hear(written := one.edit(lambda: one.sequence().extend(["<", ">"])))
    compact(nodes, written)
    late(nodes[0], other.edit(lambda: other.sequence().insert(1, "other")), writer=other.writer)
    edit = one.edit(lambda: one.sequence().insert(1, "one"))

    assert late(nodes[0], edit).update == late(nodes[1], edit).update


def test_a_value_that_lost_to_a_concurrent_one_does_not_take_the_next_one_with_it(nodes):
    away, online = Replica(), Replica(FIRST + 1)
    sealed = [online.set("k", "wins"), online.edit(lambda: online.map().pop("k"))]
    compact(nodes, *sealed)
    late(nodes[0], away.set("k", Map({"a": 1})), away.edit(lambda: away.map()["k"].update({"b": 2})))
    assert content(nodes[0].whole(epoch=2))[0] == {}
    exchange(nodes)
    digests = {node.describe(epoch=2).digest for node in nodes}
    nodes[0].reopen()
    assert digests == {nodes[0].describe(epoch=2).digest}
    for update in sealed:
        away.hear(update)

    late(nodes[0], away.set("k", "next"))

    assert content(nodes[0].whole(epoch=2))[0] == {"k": "next"}


@pytest.mark.parametrize(("root", "first", "second"), [("essay", "é😀", "b😀"), ("notes", [{"a": 1}, "b"], [3, [4]])])
def test_a_struct_whose_start_was_converted_is_continued(nodes, root, first, second):
    replica = Replica()
    compact(nodes, replica.set("early", 1))
    target = replica.text() if root == "essay" else replica.sequence()
    late(nodes[0], replica.edit(lambda: operator.iadd(target, first)))
    target += second

    late(nodes[0], replica.doc.get_update())

    assert json.loads(nodes[0].json(epoch=2))[root] == first + second


def test_new_ids_do_not_depend_on_how_a_document_is_split_into_structs():
    replica = Replica()
    edits = [replica.edit(lambda value=value: replica.sequence().append(value)) for value in "ab"]
    split, joined = merge_updates(*edits), replica.doc.get_update()
    assert split != joined

    assert len({(each.digest, each.base()) for each in map(Renumbering, (split, joined))}) == 1


def test_known_ids_that_come_again_with_other_content_are_not_passed_on(nodes):
    honest, forger = Replica(), Replica()
    base = compact(nodes, Replica(FIRST + 1).set("early", 1))
    late(nodes[0], honest.set("k", "true"))
    exchange(nodes)

    assert b"forged" not in late(nodes[1], forger.set("k", "forged"), forger.set("next", 1)).update
    assert content(base, nodes[1].whole(epoch=2))[0] == {"early": 1, "k": "true", "next": 1}


def test_a_late_edit_that_found_the_disk_full_is_converted_again(nodes, monkeypatch):
    def fail(_rows):
        raise DiskFullError("full")

    replica = Replica()
    compact(nodes, replica.set("early", 1))
    edit = replica.set("late", 1)
    with monkeypatch.context() as patch:
        patch.setattr(DocumentDatabase, "commit", fail)
        with pytest.raises(Refused, match="DISK_FULL"):
            late(nodes[0], edit)

    assert late(nodes[0], edit).is_novel


def test_late_edits_of_xml_are_converted(nodes):
    replica = Replica()
    page = replica.doc.get("page", type=XmlFragment)
    compact(nodes, replica.edit(lambda: page.children.append(XmlElement("p", {"id": "1"}, [XmlText("early")]))))

    late(nodes[0], replica.edit(lambda: page.children[0].children[0].insert(5, " and late")))

    assert json.loads(nodes[0].json(epoch=2))["page"] == '<p id="1">early and late</p>'


def test_a_refused_late_edit_leaves_no_trace(nodes, monkeypatch):
    replica = Replica()
    compact(nodes, replica.set("early", 1))
    edit = replica.set("late", 1)
    with monkeypatch.context() as patch:
        patch.setattr("tallystick_node.contexts.limits.DOCUMENT_BYTES", 1)
        with pytest.raises(Refused, match="CONTEXT_QUOTA"):
            late(nodes[0], edit)

    assert late(nodes[0], edit).is_novel


def test_the_previous_epoch_is_loaded_once_for_all_writers_and_freed_when_idle(tmp_path, monkeypatch):
    now_s, loaded = [0.0], []
    monkeypatch.setattr(late_updates, "Renumbering", lambda state: loaded.append(state) or Renumbering(state))
    node = Asker(tmp_path, clock=lambda: now_s[0])
    with closing(node.desk):
        compact([node], Replica().set("early", 1))
        for writer, idle_s, loads in ((FIRST + 1, 0, 1), (FIRST + 2, 59, 1), (FIRST + 3, 59, 1), (FIRST + 4, 61, 2)):
            now_s[0] += idle_s
            node.describe(epoch=2)
            late(node, Replica(writer).set("late", writer), writer=writer)
            assert len(loaded) == loads


def test_the_converted_updates_of_a_writer_are_limited(nodes, monkeypatch):
    monkeypatch.setattr(late_updates, "CARRIED_UPDATES", 1)
    replica = Replica()
    compact(nodes, replica.set("early", 1))
    late(nodes[0], replica.set("late", 1))

    assert nodes[0].merge(replica.set("late", 2), epoch=2, carry_over=True).is_unconverted


def test_a_node_with_other_deletions_than_an_unrecorded_seal_converts_nothing(nodes, monkeypatch):
    monkeypatch.setattr(seal, "SEALED_DELETES_BYTES", 0)
    replica = Replica()
    written = replica.edit(lambda: replica.sequence().extend([1, 2]))
    for node in nodes:
        node.merge(written)
    nodes[0].merge(replica.edit(lambda: replica.sequence().pop(0)))
    compact(nodes)
    edit = replica.edit(lambda: replica.sequence().append(3))

    assert late(nodes[0], edit).is_novel
    assert nodes[1].merge(edit, epoch=2, carry_over=True).is_unconverted


def test_a_seal_keeps_nothing_of_the_one_before(nodes, monkeypatch):
    replica, later = Replica(), Replica(FIRST + 1)
    later.hear(compact(nodes, replica.set("a", 1), replica.set("a", 2)))
    nodes[0].merge(later.set("a", 3), writer=later.writer, epoch=2)
    monkeypatch.setattr(seal, "SEALED_DELETES_BYTES", 0)
    monkeypatch.setattr(epochs, "RENUMBERED_BYTES", 0)

    sealed = seal.sealed_of(rebuild(nodes[0], epoch=2))

    assert (sealed.deletes, sealed.renumbering) == (None, None)


def test_content_that_pycrdt_reads_differently_is_copied(nodes, monkeypatch):
    monkeypatch.setattr(Renumbering, "base", lambda _: b"\x00\x00")

    base = compact(nodes, Replica().set("a", 1))

    assert (content(base)[0], seal.sealed_of(base).renumbering) == ({"a": 1}, None)


@pytest.mark.slow
def test_late_updates_with_changed_bytes_are_refused_or_leave_a_document_that_loads(nodes):
    rng, (node, _) = random.Random(1), nodes
    first = Replica()
    compact([node], *edits_at_random(first, rng, 40))
    outcomes = set()
    for writer in range(FIRST + 1, FIRST + 200):
        replica = Replica(writer)
        replica.hear(first.doc.get_update())
        update = bytearray(merge_updates(*edits_at_random(replica, rng, 4)))
        update[rng.randrange(len(update))] ^= 1 << rng.randrange(8)
        try:
            outcomes.add(node.merge(bytes(update), epoch=2, carry_over=True, writer=writer).is_novel)
        except Refused as refused:
            outcomes.add(str(refused))
    before = node.json(epoch=2)
    node.reopen()

    assert node.json(epoch=2) == before
    assert {True, "MALFORMED_UPDATE"} <= outcomes <= {True, False, "MALFORMED_UPDATE", "FOREIGN_WRITER", "TYPE_CLASH"}
