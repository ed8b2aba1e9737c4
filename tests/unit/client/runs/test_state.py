"""The state of a step: what its function changed is written, and nothing else."""

from __future__ import annotations

import copy
import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest
from pydantic import BaseModel, Field
from typing_extensions import TypedDict

from tallystick import Invalid
from tallystick._model.serialize import to_json
from tallystick.history.diff import canonical
from tallystick.outbox.apply_operations import apply_operation
from tallystick.runs.serialization.arguments_and_results import Types
from tallystick.runs.state import SpareCopies, StepState


class Item(BaseModel):
    number: int


class Plan(BaseModel):
    total: int = Field(0, alias="theTotal")
    items: list[Item] = []


MANY = {str(number): number for number in range(300)}


def with_dict(state: dict[str, Any]) -> None: ...
def with_plan(state: Plan) -> None: ...


def changed(function: Callable[..., None], stored: Any, change: Callable[[Any], object]) -> Any:
    state = StepState(stored, Types(function))
    change(state.value)
    made = state.operations()
    assert len(made) <= 100
    for operation in made:
        stored = apply_operation(stored, operation)
    return stored


@pytest.mark.parametrize(
    ("stored", "change", "expected"),
    [
        ({"a": 1}, lambda state: state.update(b=2), {"a": 1, "b": 2}),
        ({"a": [1]}, lambda state: state["a"].append(2), {"a": [1, 2]}),
        ({"a": 1}, lambda state: state.clear(), {}),
        (
            {},
            lambda state: state.update({str(number): number for number in range(300)}),
            {str(n): n for n in range(300)},
        ),
    ],
)
def test_a_dict_is_changed_in_place(stored: Any, change: Callable[[Any], object], expected: Any) -> None:
    assert changed(with_dict, stored, change) == expected


def test_fields_that_a_model_does_not_know_stay() -> None:
    stored = {"x": 1, "items": [{"number": 1, "y": 1}, {"number": 2, "y": 2}]}
    assert changed(with_plan, stored, lambda plan: None) == stored
    assert changed(with_plan, stored, lambda plan: plan.items.pop(0)) == {
        "x": 1,
        "theTotal": 0,
        "items": [{"number": 2, "y": 2}],
    }


@dataclass
class Counted:
    total: int


class Totals(TypedDict):
    total: int


def with_dataclass(state: Counted) -> None: ...
def with_typed_dict(state: Totals) -> None: ...


def test_fields_that_a_dataclass_or_a_typed_dict_does_not_know_stay() -> None:
    stored = {"total": 1, "x": 1}
    assert changed(with_dataclass, stored, lambda state: setattr(state, "total", 2)) == {"total": 2, "x": 1}
    assert changed(with_typed_dict, stored, lambda state: state.update(total=2)) == {"total": 2, "x": 1}


class Chat:
    """Steps of one run on a stored state."""

    def __init__(self, stored: Any) -> None:
        self.stored = stored
        self.spare: SpareCopies = {}

    def begin(self) -> Any:
        return StepState(self.stored, Types(with_dict), self.spare)

    def step(self, change: Callable[[Any], object]) -> int:
        """Returns the number of operations."""
        state, before = self.begin(), canonical(self.stored)
        assert canonical(state.value) == before
        change(state.value)
        made = state.operations()
        assert canonical(self.stored) == before
        for operation in made:
            self.stored = apply_operation(self.stored, operation)
        assert canonical(self.stored) == canonical(to_json(state.value))
        return len(made)


def messages(count: int, start: int = 0) -> list[Any]:
    return [{"text": f"message {number} " * 20, "tags": []} for number in range(start, start + count)]


@pytest.mark.parametrize("moved", [1, 150])
def test_a_window_that_moves_writes_only_what_comes_and_goes(moved: int) -> None:
    chat = Chat({"messages": ["system", *messages(400)]})
    made = chat.step(lambda state: state.update(messages=["system", *messages(400, moved)]))
    assert made == 2 * moved


def test_a_number_that_only_changes_its_type_is_a_change() -> None:
    chat = Chat({"messages": messages(40)})
    for value in (1, True, 1.0):
        assert chat.step(lambda state: state["messages"][7].update(read=value)) == 1  # noqa: B023


def test_a_step_shares_nothing_that_it_has_added_with_the_next() -> None:
    chat, shared = Chat({"messages": messages(40)}), ["mine"]
    chat.step(lambda state: (state["messages"][7].update(tags=shared), state["messages"].append(shared)))
    chat.step(lambda state: (state["messages"][7]["tags"].append(1), state["messages"][-1].append(2)))
    assert shared == ["mine"]


def test_a_reference_that_a_step_has_kept_does_not_change_the_state() -> None:
    chat, kept = Chat({"messages": messages(40)}), list[Any]()
    chat.step(lambda state: kept.append(state["messages"]))
    kept[0][3]["tags"].append("outside")
    assert chat.step(lambda state: state["messages"].append("next")) == 1
    assert len(kept[0]) == 40


def test_an_attempt_that_was_given_up_does_not_change_the_next() -> None:
    chat = Chat({"messages": messages(40)})
    chat.step(lambda state: None)
    given_up = chat.begin()
    assert chat.step(lambda state: given_up.value["messages"][3].clear()) == 0


def test_unchanged_items_of_a_long_list_are_not_copied_again() -> None:
    chat, seen = Chat({"messages": messages(40)}), list[Any]()
    for _ in range(2):
        chat.step(lambda state: (seen.append(state["messages"][-1]), state["messages"].pop(0)))
    assert seen[0] is seen[1]


def test_what_is_not_json_is_refused_in_a_long_list() -> None:
    with pytest.raises(Invalid):
        Chat({"values": [None] * 40}).step(lambda state: state["values"].__setitem__(3, float("nan")))


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("seed", range(5))
def test_any_changes_of_long_lists_and_objects_are_stored_exactly(seed: int) -> None:
    rng = random.Random(seed)
    values: list[Any] = [0, 1, True, False, 1.0, None, "", "a", b"a", [1, 2], [1], [True], {"a": 1}, {"a": 1.0}]

    def change(state: Any) -> None:
        for _ in range(rng.randint(0, 3)):
            part, value = state[rng.choice(sorted(state))], copy.deepcopy(rng.choice(values))
            key = rng.choice(list(part) if isinstance(part, dict) else range(len(part)))
            match rng.randrange(4):
                case 0 if isinstance(part[key], dict):
                    part[key]["a"] = value
                case 1:
                    del part[key]
                case 2 if isinstance(part, list):
                    part.insert(key, value)
                case _:
                    part[key] = value

    chat = Chat({"texts": messages(45), "flags": [0, 1] * 22, "by_name": {f"k{n}": {"a": "x"} for n in range(45)}})
    for _ in range(60):
        chat.step(change)


class Line(BaseModel):
    written: int = Field(0, serialization_alias="asWritten")
    read: int = Field(0, validation_alias="asRead")


class Invoice(BaseModel):
    lines: list[Line] = Field([], serialization_alias="allLines")


def with_invoice(state: Invoice) -> None: ...


def test_a_field_with_a_one_way_alias_is_not_reset_by_the_next_step(caplog) -> None:
    stored = {}
    for number in (1, 2):
        stored = changed(with_invoice, stored, lambda state, n=number: state.lines.append(Line(written=n, asRead=n)))
    assert stored == {"allLines": [{"asWritten": 1, "read": 1}, {"asWritten": 2, "read": 2}]}
    assert not caplog.text
