"""An object is loaded otherwise than it was stored, as after a change of its class."""

from __future__ import annotations

import dataclasses

import pydantic
import pytest
from langgraph.checkpoint.base import empty_checkpoint

from tallystick.integrations.langgraph import TallystickSaver
from tests.integrations.durable_scenario import simulate
from tests.integrations.langgraph.graphs import thread


def model(**fields):
    return pydantic.create_model("Order", **fields)


def data_class(**fields):
    return dataclasses.make_dataclass("Order", fields.items())


@pytest.mark.parametrize(
    ("define", "fields", "warnings"),
    [
        (model, {"item": str, "price": int}, 1),
        (model, {"item": int}, 1),
        (model, {"item": str, "price": (int, 0)}, 0),
        (model, {"article": (str, "")}, 1),
        (data_class, {"item": str, "price": int}, 1),
        (data_class, {"item": str}, 0),
    ],
)
def test_an_object_that_no_longer_fits_gives_one_warning(define, fields, warnings, monkeypatch, caplog):
    def release(kind):
        kind.__module__ = __name__
        monkeypatch.setitem(globals(), "Order", kind)
        return kind

    async def scenario(_cluster, client):
        old = release(define(item=str))
        checkpoint = {**empty_checkpoint(), "channel_values": {"orders": [{"first": old(item="tea")}]}}
        await TallystickSaver(client, allowed_types=[old]).aput(thread(), checkpoint, {}, {})
        saver = TallystickSaver(client, allowed_types=[release(define(**fields))])
        for _ in range(2):
            await saver.aget_tuple(thread())

    simulate(scenario)
    assert caplog.text.count(f"no longer fits its class {__name__}.Order") == warnings


class Approve(pydantic.BaseModel):
    note: str


class Reject(pydantic.BaseModel):
    note: str


class Verdict(pydantic.BaseModel):
    choice: Approve | Reject


@pytest.mark.parametrize(("kind", "warnings"), [(Approve, 0), (Reject, 1)])
def test_a_part_of_a_model_that_will_be_loaded_as_another_class_gets_a_warning(caplog, kind, warnings):
    async def scenario(_cluster, client):
        saver = TallystickSaver(client, allowed_types=[Verdict])
        config = await saver.aput(thread(), empty_checkpoint(), {}, {})
        for task in "ab":
            await saver.aput_writes(config, [("verdicts", [{"first": Verdict(choice=kind(note=""))}])], task)

    simulate(scenario)
    assert caplog.text.count("The Reject inside the model Verdict is loaded as Approve") == warnings
