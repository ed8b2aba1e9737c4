"""Anchors stay at their place in a text, whoever edits it."""

from __future__ import annotations

from random import Random

import pytest

from tests.unit.client.contexts.test_replica import WRITER, Desk

WORDS = ["a", "hé", "😀 ", "long words ", "\n", "\u0301"]
MARK = "★"


def exchange(desks: list[Desk], heard: dict[tuple[int, int], int]) -> None:
    for one, desk in enumerate(desks):
        for other, there in enumerate(desks):
            if one != other:
                known = heard.get((one, other), 0)
                heard[one, other] = len(there.made)
                for made in there.made[known:]:
                    desk.replica.apply(made.update)


@pytest.mark.slow(keep=5)
@pytest.mark.parametrize("words", [["a", "long words "], WORDS], ids=["ascii", "any"])
@pytest.mark.parametrize("seed", range(20))
def test_an_anchor_follows_the_character_before_it(seed: int, words: list[str]) -> None:
    rng, desks, heard = Random(seed), [Desk(WRITER + number) for number in range(2)], {}
    mark = MARK if words is WORDS else "#"
    text = desks[0].views.text("t")
    text.append("begin " + mark + " end")
    anchor = text.anchor(str(text).index(mark) + 1)
    desks[0].replica.forget_undo()
    exchange(desks, heard)
    for step in range(80):
        desk = rng.choice(desks)
        view = desk.views.text("t")
        doing = rng.random()
        if doing < 0.2:
            desk.replica.undo()
        elif doing < 0.3:
            exchange(desks, heard)
        elif doing < 0.4:
            with pytest.raises(OSError), desk.transaction():  # noqa: PT011, PT012 - it is ours
                view.insert(0, "lost")
                view.append("lost")
                raise OSError
        else:
            with desk.transaction():
                for _ in range(rng.randrange(1, 3)):
                    start = rng.randrange(len(view) + 1)
                    stop = min(len(view), start + rng.randrange(4))
                    if mark in view[start:stop]:
                        stop = start
                    view.replace(start, stop, rng.choice(words))
                    assert anchor.index == str(text).index(mark) + 1
        assert anchor.index == str(text).index(mark) + 1, step
        if step == 50:  # another document, as after a new generation
            content = desks[0].doc.get_update()
            desks[0].replica.replace(WRITER + 100, [content])


@pytest.mark.slow
def test_what_two_agents_insert_piece_by_piece_is_not_mixed() -> None:
    for seed in range(30):
        rng, desks, heard = Random(seed), [Desk(WRITER + number) for number in range(2)], {}
        desks[0].views.text("t").append("é: \n")
        exchange(desks, heard)
        anchors = [desk.views.text("t").anchor(3) for desk in desks]
        parts = ["", ""]
        for _ in range(40):
            number = rng.randrange(2)
            word = ("é1 ", "b2 ")[number]
            anchors[number].insert(word)
            parts[number] += word
            if rng.random() < 0.4:
                exchange(desks, heard)
        exchange(desks, heard)
        exchange(desks, heard)
        text = str(desks[0].views.text("t"))
        assert text == str(desks[1].views.text("t"))
        assert text in (f"é: {parts[0]}{parts[1]}\n", f"é: {parts[1]}{parts[0]}\n")


def test_an_anchor_in_deleted_text_and_beside_embedded_objects() -> None:
    desk = Desk()
    text = desk.views.text("t")
    first = text.anchor(0)
    text.append("one two three")
    inside, end = text.anchor(5), text.anchor(99)
    assert [first.index, inside.index, end.index] == [0, 5, 13]
    text.replace(4, 8, "")
    assert [first.index, inside.index, end.index] == [0, 4, 9]
    with desk.transaction():
        desk.doc["t"].insert_embed(4, {"image": 1})
    inside.insert("é")
    end.insert("!")
    assert str(text) == "one éthree!"
    assert [first.index, inside.index, end.index] == [0, 5, 11]
    text.set("one éthree! and more")
    assert end.index == 11
