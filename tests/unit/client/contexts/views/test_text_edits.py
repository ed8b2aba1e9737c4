"""Two calls of `text.set` at once merge word by word, at any length."""

from __future__ import annotations

from contextlib import nullcontext
from random import Random

import pytest

from tallystick.contexts.views.text import RUN_BYTES
from tallystick.contexts.views.text_edits import common_items, text_edits
from tallystick.errors import Conflict
from tests.unit.client.contexts.views.helpers import exchange, pair


def merged(before: str, ours: str, theirs: str) -> str:
    here, there = pair()
    here.views.text("t").append(before)
    exchange(here, there)
    here.views.text("t").set(ours)
    there.views.text("t").set(theirs)
    assert (str(here.doc["t"]), str(there.doc["t"])) == (ours, theirs)
    exchange(here, there)
    return str(here.views.text("t"))


@pytest.mark.parametrize(
    ("before", "ours", "theirs"),
    [
        ("100", "150", "200"),
        ("3.14", "3.15", "4.14"),
        ("1,000", "1,500", "2,000"),
        ("5", "-5", "7"),
        ("2024-01-05", "2024-02-05", "2024-01-31"),
        ("größer", "größte", "Größer"),
        ("किताब", "किताबें", "कीताब"),
        ("snake_case", "snake_oil", "camel_case"),
        ("👩‍🔬", "👩‍🚀", "👨‍🔬"),
        ("one old phrase", "two new words", "some other thing"),
    ],
)
def test_two_changes_of_one_word_stand_side_by_side(before: str, ours: str, theirs: str) -> None:
    assert merged(*(f"It is {each}." for each in (before, ours, theirs))) == f"It is {ours}{theirs}."


@pytest.mark.parametrize(
    ("before", "ours", "theirs", "both"),
    [
        ("red fox", "brown fox", "red dog", "brown dog"),
        ("yes we can", "yes, we can", "no we can", "no, we can"),
        ("we pay 100", "we pay 100 euros", "we pay 150", "we pay 150 euros"),
        ("we pay euros", "we pay 100 euros", "we pay dollars", "we pay 100 dollars"),
        ("aa bb cc", "aa\nbb\ncc", "aa x cc", "aa\nx\ncc"),
        ("今天天气很好", "明天天气很好", "今天天气不好", "明天天气不好"),
        ('{"a":1,"b":2}', '{"a":7,"b":2}', '{"a":1,"b":8}', '{"a":7,"b":8}'),
        ("1,2,3,4,5,6,7", "9,2,3,4,5,6,7", "1,2,3,4,5,6,9", "9,2,3,4,5,6,9"),
        ("a b c\n\nd e f", "new\n\nx b c\n\nd e y", "a 1 c\n\nd 2 f", "new\n\nx 1 c\n\nd 2 y"),
    ],
)
def test_changes_of_different_words_are_both_made(before: str, ours: str, theirs: str, both: str) -> None:
    assert merged(before, ours, theirs) == merged(before, theirs, ours) == both


@pytest.mark.long(keep=1)
@pytest.mark.slow
@pytest.mark.parametrize("vocabulary", [3, 50, 100_000])
@pytest.mark.parametrize("words_a_line", [8, 100_000])
def test_many_corrections_of_a_long_text_leave_every_other_word_once(vocabulary: int, words_a_line: int) -> None:
    rng = Random(vocabulary)
    words = [f"wörd{rng.randrange(vocabulary)}" for _ in range(20_000)]

    def text(*firsts: int) -> str:
        shown = (f"new{at}" if at % 100 in firsts else word for at, word in enumerate(words))
        return "".join(word + (" " if at % words_a_line else "\n") for at, word in enumerate(shown))

    assert merged(text(), text(0), text(50)) == text(0, 50)


@pytest.mark.slow
def test_edits_always_lead_to_the_new_text() -> None:
    rng = Random(1)
    for _ in range(200):
        parts = rng.sample(["a", "b ", " ", "\n", "\r\n", "-", "1", ",", "字", "\u0301", "c.d", "\t"], 4)
        text, after = ("".join(rng.choices(parts, k=rng.choice([0, 3, 30, 600]))) for _ in range(2))
        for edit in text_edits(text, after):
            text = text[: edit.start] + edit.text + text[edit.stop :]
        assert text == after


def test_sequences_without_unique_runs_are_matched_too() -> None:
    old = ["same"] * 2000
    new = [item if at % 10 else "other" for at, item in enumerate(old)]
    assert len(common_items(old, new)) == 1800


def test_a_streamed_text_is_stored_in_short_runs_and_read_whole() -> None:
    here, there = pair()
    text, piece = here.views.text("t"), "wörd " * 100
    text.append("<>")
    anchor = text.anchor(1)
    wanted = "<>"
    for number in range(1, 50):
        text.append(piece)
        anchor.insert("é")
        wanted = "<" + "é" * number + ">" + piece * number
        assert number % 7 or (str(text), len(text), anchor.index) == (wanted, len(wanted), number + 1)
    for _ in range(60):
        text.append(piece)
    exchange(here, there)
    assert str(text) == str(there.views.text("t")) == wanted + piece * 60
    assert (piece * (RUN_BYTES // len(piece) + 2)).encode() not in there.doc.get_update()


@pytest.mark.parametrize("has_base", [False, True])
@pytest.mark.parametrize(
    ("ours", "theirs", "expected"),
    [
        ("one 2 three\n", "one two three\nfour\n", "one 2 three\nfour\n"),
        ("one 2 three\n", "zéro one two\n", "zéro one 2\n"),
        ("one 2 three\n", "one 2 three\n", "one 2 three\n"),
        ("", "one two three\nfour\n", "four\n"),
        ("uno dos tres\n", "one two and three\n", "uno dos tres and\n"),
        ("one two three\nfour\nfive\n", "one two three\nfour\n", "one two three\nfour\nfive\n"),
        ("one\n", "one two\n", "one\n"),
        ("one 2 three\n", "one II three\n", None),
        ("one 2 three\n", "one three\n", None),
    ],
)
def test_a_rewrite_keeps_what_came_after_its_read(ours: str, theirs: str, expected: str | None, has_base: bool) -> None:
    here, there = pair()
    (text := here.views.text("t")).append("one two three\n")
    seen = str(text)
    exchange(here, there)
    there.views.text("t").set(theirs)
    exchange(here, there)
    if has_base:
        assert str(text) == theirs  # Another task reads it.
    with pytest.raises(Conflict) if expected is None else nullcontext():
        text.set(ours, base=seen if has_base else None)
    assert str(text) == (theirs if expected is None else expected)


def test_a_rewrite_replaces_own_edits_but_never_an_addition_that_was_not_read() -> None:
    here, there = pair()
    (text := here.views.text("t")).set("one\n")
    text.insert(0, "é ")
    exchange(here, there)
    there.views.text("t").append("theirs\n")
    exchange(here, there)
    text.append("more\n")
    text.set("two\n")
    text.set("three\n")
    assert str(text) == "three\ntheirs\n"
