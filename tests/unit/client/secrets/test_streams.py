"""Secrets in a text that comes in pieces."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tallystick.secrets.redaction import Redaction
from tallystick.secrets.streams import TextStream

SECRET = "sk-live-sk-4242"
MARK = "{{secret:env:KEY}}"
REST = "{{redacted:secret}}"


def stored(pieces):
    redaction = Redaction(kinds=False)
    redaction.remember("env:KEY", SECRET)
    stream = TextStream(redaction)
    released = [*map(stream.add, pieces), stream.end()]
    return [[*map(redaction.text, each)] for each in released]


def cut(text, places):
    ends = sorted(min(each, len(text)) for each in places)
    return [text[start:end] for start, end in zip([0, *ends], [*ends, len(text)], strict=True)]


@pytest.mark.parametrize(
    ("pieces", "expected"),
    [
        (["Use ", "=sk-li", "ve-s", "k-4242.", " Bye"], [["Use "], [], [], [f"={MARK}."], [" Bye"], []]),
        (["sk", "-live-", "sk-4242!"], [["sk"], [], [f"{REST}!"], []]),
        (["Reading files", "Asking sk-"], [["Reading files"], ["Asking sk-"], []]),
        (["a sk-l", "ater"], [[], ["a sk-l", "ater"], []]),
        (["a sk-l", "b sk-l", "c sk-l"], [[], ["a sk-l"], ["b sk-l"], ["c sk-l"]]),
    ],
)
def test_only_the_beginning_of_a_secret_is_held_back(pieces, expected):
    assert stored(pieces) == expected


@given(st.lists(st.sampled_from([SECRET, "sk-live-", "s", " and "]), max_size=6), st.lists(st.integers(0, 60)))
def test_no_cut_changes_more_than_the_secrets(words, places):
    text = "".join(words)
    shown = "".join(each for group in stored(cut(text, places)) for each in group)
    for start in (SECRET[:3], SECRET[:2], SECRET[:1]):
        shown = shown.replace(start + REST, MARK)
    assert shown == text.replace(SECRET, MARK)
