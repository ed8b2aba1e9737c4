"""Which classes a saver creates, and encrypted checkpoints."""

from __future__ import annotations

import copy
import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from uuid import UUID, uuid4

import pytest
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.types import interrupt
from pydantic import BaseModel, Field, create_model

from tallystick import Invalid
from tests.integrations.langgraph.graphs import chain, delta_state, everything, put, say, thread, values_of

created = []


class Order(BaseModel):
    item: str


@dataclass
class Trap:
    name: str

    def __post_init__(self):
        created.append(self.name)


def test_other_classes_are_not_created_and_the_error_says_what_to_add(saver, new_saver):
    values = {"order": Order(item="tea"), "traps": [Trap("a")]}
    put(saver, thread(), values)
    created.clear()

    for load in (saver.get_tuple, lambda config: list(saver.list(config))):
        with pytest.raises(Invalid, match=r"test_loading\.Order.*`allowed_types=\[Order, Trap\]`"):
            load(thread())

    assert created == []
    assert values_of(new_saver(allowed_types=[Order, (__name__, "Trap")]), thread()) == values
    assert values_of(new_saver(serde=JsonPlusSerializer(allowed_msgpack_modules=True)), thread()) == values


def test_the_default_of_a_new_field_is_stored_with_the_next_change(new_saver, monkeypatch):
    saver = new_saver(allowed_types=[Order])
    config = put(saver, thread(), {"orders": [Order(item="tea")]})
    newer = create_model("Order", __module__=__name__, item=str, key=(UUID, Field(default_factory=uuid4)))
    monkeypatch.setitem(globals(), "Order", newer)
    orders = values_of(saver, thread())["orders"]

    put(saver, config, {"orders": [*orders, "more"]})

    assert values_of(new_saver(allowed_types=[newer]), thread())["orders"] == [*orders, "more"]


def test_writes_of_a_delta_channel_are_as_strict(saver):
    graph = chain(saver, delta_state(1000), a=say(Order(item="tea")))
    graph.invoke({"log": []}, thread())
    with pytest.raises(Invalid, match="Order"):
        graph.get_state(thread())


def test_a_copy_with_an_allowlist_stays_strict_and_shares_the_rest(saver, requests):
    wider = saver.with_allowlist([(__name__, "Order")])
    config = put(saver, thread(), {"value": Order(item="tea")})
    assert values_of(wider, thread()) == {"value": Order(item="tea")}
    with pytest.raises(Invalid, match="Order"):
        saver.get_tuple(thread())
    requests.clear()

    put(saver, put(copy.deepcopy(wider), config, {}), {"value": Trap("a")})

    assert requests.names == ["AppendRequest"] * 2
    with pytest.raises(Invalid, match="Trap"):
        wider.get_tuple(thread())


PROGRAM = """
import sys
from pydantic import BaseModel, Field, create_model
from langgraph.graph import START, StateGraph
from tallystick.integrations.langgraph import TallystickSaver

class Order(BaseModel):
    item: str

class State(BaseModel):
    order: Order

saver = TallystickSaver(sys.argv[1], namespace=sys.argv[2])
graph = StateGraph(State).add_node("a", lambda _: {}).add_edge(START, "a").compile(checkpointer=saver)
graph.invoke({"order": Order(item="tea")}, {"configurable": {"thread_id": "t"}})
print(graph.get_state({"configurable": {"thread_id": "t"}}).values)
"""


@pytest.mark.long
def test_langgraph_in_its_strict_mode_allows_the_types_of_the_state(endpoints, namespace):
    command, environment = [sys.executable, "-c", PROGRAM, endpoints, namespace], {"LANGGRAPH_STRICT_MSGPACK": "true"}
    output = subprocess.check_output(command, env=os.environ | environment, text=True, timeout=120)
    assert output == "{'order': Order(item='tea')}\n"


class Cipher:
    """Like a real one, it gives other bytes each time."""

    def encrypt(self, plaintext):
        key = os.urandom(len(plaintext))
        return "pad", key + bytes(a ^ b for a, b in zip(key, plaintext, strict=True))

    def decrypt(self, name, ciphertext):
        half = len(ciphertext) // 2
        return bytes(a ^ b for a, b in zip(ciphertext[:half], ciphertext[half:], strict=True))


def test_encrypted_checkpoints_show_nothing_and_send_only_new_elements(new_saver, blocking_client, requests):
    saver = new_saver(serde=EncryptedSerializer(Cipher()))
    graph = chain(saver, ask=lambda _: {"log": [interrupt("secret")]})
    log = ["secret " * 1000, Path("secret " * 1000)]
    graph.invoke({"log": log}, thread(user="secret"))
    requests.clear()

    assert graph.invoke({"log": ["more"]}, thread())["log"] == [*log, "more"]

    assert requests.size_bytes < 10_000
    assert len(list(blocking_client.questions())) == 1
    assert "secret" not in everything(blocking_client)
    assert len(list(saver.list(thread(), filter={"user": "secret"}))) == 2
