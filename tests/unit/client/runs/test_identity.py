"""Names of the steps of runs: found again by new programs, and never shared by two things."""

from __future__ import annotations

import functools
import subprocess
import sys
from pathlib import Path

import pytest

from tallystick import Invalid
from tallystick.runs.call_identity import identity
from tallystick.runs.steps import name_before


def support() -> None: ...


def test_the_runs_of_a_function_count_down() -> None:
    prefix = identity.run_identity(support, [1])
    first = identity.next_run(prefix, "")
    assert first == identity.next_run(prefix, identity.call_name(first, "draft", "c0ffee", 1))
    second = identity.next_run(prefix, identity.ended_name(first))
    assert second < first
    assert identity.ended_name(second) < identity.call_name(second, "draft", "c0ffee", 1) < identity.ended_name(first)
    assert identity.run_identity(support, [2]) != prefix


@pytest.mark.slow
def test_a_program_and_its_module_have_the_same_names(tmp_path: Path) -> None:
    (tmp_path / "app").mkdir()
    (tmp_path / "app" / "bot.py").write_text(
        "from tallystick.runs.call_identity.identity import function_name\n"
        "def draft(): ...\n"
        "class Bot:\n"
        "    def send(self): ...\n"
        "print(function_name(draft), function_name(Bot().send))\n"
    )
    ways = (["app/bot.py"], ["-m", "app.bot"], ["-c", "import app.bot"])
    seen = {
        subprocess.run([sys.executable, *way], cwd=tmp_path, capture_output=True, text=True, check=True).stdout
        for way in ways
    }
    assert seen == {"bot.draft bot.Bot.send\n"}


def test_functions_have_names_and_lambdas_have_none() -> None:
    def inner() -> None: ...

    assert identity.function_name(inner) == "test_identity.inner"
    assert identity.function_name(functools.partial(functools.partial(inner, 1), 2)) == "test_identity.inner"
    with pytest.raises(Invalid, match="lambda"):
        identity.function_name(lambda: None)


def test_an_id_is_the_same_as_text_and_as_a_number() -> None:
    assert (
        identity.once_name("answer", [7]) == identity.once_name("answer", ["7"]) == identity.once_name("answer", [7.0])
    )
    assert identity.once_name("answer", [7]) == "once::answer:7"


def test_different_values_have_different_names() -> None:
    values = [["a", "b"], ["a:b"], ["a/b"], ["a b"], ["a-b"], ["a", "b", "c"], [True], [7.5], ["x" * 500], ["x" * 501]]
    made = {identity.once_name("n", value) for value in values}  # type: ignore[arg-type]
    assert len(made) == len(values)
    long = [identity.once_name("n" * 60, [f"{'y' * 30}{number}"] * 9) for number in range(2)]
    assert len(set(long)) == 2 and max(map(len, [*made, *long])) <= 200


@pytest.mark.parametrize("value", [None, ""])
def test_a_missing_id_is_refused(value: str | None) -> None:
    """Else all that lack it would count as one, and only the first be done."""
    with pytest.raises(Invalid, match="answer"):
        identity.once_name("answer", [value])


@pytest.mark.parametrize("prefix", ["copy", "a", "run::", "b.", "b-", "x@", "A", "z", "0", "a_"])
def test_a_listing_after_this_name_begins_with_the_prefix(prefix: str) -> None:
    alphabet = "-./09:@AZ_az"
    before = name_before(prefix)
    others = [prefix[:-1] + letter + end for letter in alphabet for end in ("", "z" * (200 - len(prefix)))]
    assert before < prefix and (before[:1].isalnum() or not before)
    assert all(name <= before or name >= prefix for name in [prefix[:-1], *others] if name[:1].isalnum())
