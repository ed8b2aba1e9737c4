"""A text as its text_difference to an earlier one: exact, and about as large as the change."""

from __future__ import annotations

import random

import pytest

from tallystick._model.json import encode
from tallystick.runs.call_identity.recorded_arguments import rebuild_text, text_difference

MESSAGES = [f'{{"role":"user","content":"{number} {"wörd " * 80}"}}' for number in range(500)]
OLD = ",".join(MESSAGES[:400])


@pytest.mark.parametrize(
    "new",
    [
        OLD,
        ",".join(MESSAGES[:401]),
        ",".join(MESSAGES[1:401]),
        ",".join([MESSAGES[0], *MESSAGES[300:401]]),
        "turn 2: " + OLD.replace('"17 ', '"seventeen ') + "!",
    ],
    ids=["equal", "appended", "shifted", "shortened", "three places"],
)
def test_a_small_change_has_a_small_difference(new: str) -> None:
    pieces = text_difference(OLD, new)
    assert rebuild_text(OLD, pieces) == new
    assert len(encode(pieces)) < 600


def test_any_text_is_rebuilt() -> None:
    rng = random.Random(1)
    for _ in range(300):
        letters = rng.choice(["a", "ab", "abcdé😀"])
        old = new = "".join(rng.choices(letters, k=rng.randrange(600)))
        for _ in range(rng.randrange(5)):
            at, other = rng.randint(0, len(new)), rng.randint(0, len(old))
            piece = rng.choice([old[other : other + 100], "".join(rng.choices(letters, k=rng.randrange(70)))])
            new = new[:at] + piece + new[at + rng.randrange(100) :]
        assert rebuild_text(old, text_difference(old, new)) == new
