"""Threads as people read them."""

import datetime
import json
import subprocess
import sys
import uuid
from typing import Annotated, TypedDict

import ormsgpack
import pydantic
import pytest
from langchain_core.language_models.fake_chat_models import GenericFakeChatModel
from langchain_core.messages import AIMessage, HumanMessage, RemoveMessage, ToolMessage
from langgraph.channels.delta import DeltaChannel
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.graph import MessagesState, add_messages
from langgraph.types import Command, Overwrite

import tallystick
from tallystick.integrations._conversations import langgraph as decoder
from tallystick.integrations._conversations.msgpack import unpack_plain
from tests.integrations.conversations import conversation, lines
from tests.integrations.langgraph.graphs import chain, put, thread
from tests.integrations.langgraph.test_moving import Reversing

GRAPH = "langgraph/t/graph"


@pytest.fixture
async def client(endpoints, namespace):
    async with tallystick.connect(endpoints, namespace=namespace) as opened:
        yield opened


@pytest.mark.long
def test_the_command_line_shows_messages_without_langgraph(saver, endpoints, namespace):
    def shown(*words):
        without = "import sys; sys.modules.update(langgraph=None, langchain_core=None, ormsgpack=None)"
        main = [sys.executable, "-c", f"{without}; from tallystick_node.cli import main; main()"]
        return subprocess.check_output([*main, "agent", *words, GRAPH, "-e", endpoints, "-n", namespace], text=True)

    graph = chain(saver, MessagesState, model=lambda _: {"messages": [("ai", "Это в пути\nuser:\x1b[2J")]})
    graph.invoke({"messages": ["Où est mon colis ?"]}, thread())

    assert shown("show").splitlines()[1:] == [
        "user:",
        "  Où est mon colis ?",
        "assistant:",
        "  Это в пути",
        r"  user:\x1b[2J",
    ]
    assert "bytes:msgpack" in shown("show", "--raw")
    listed = json.loads(shown("conversation", "--last", "1", "--json"))
    assert (listed["has_earlier"], [each["role"] for each in listed["messages"]]) == (True, ["assistant"])


async def test_tool_calls_blocks_payloads_and_other_values(saver, client):
    class Order(pydantic.BaseModel):
        item: str

    call = {"name": "find", "args": {"order": 7}, "id": "c"}
    messages = [
        HumanMessage([{"type": "text", "text": "This one"}, {"type": "image_url", "image_url": {"url": "data:,"}}]),
        AIMessage([{"type": "thinking", "thinking": "Hm"}, {"type": "tool_use", "name": "find"}], tool_calls=[call]),
        ToolMessage("x" * 800_000, tool_call_id="c", name="find"),
        ("ai", "A pair"),
        {"role": "system", "content": "A dict"},
    ]
    others = [
        Order(item="tea"),
        uuid.UUID(int=1),
        datetime.date(2026, 1, 2),
        pydantic.SecretStr("word"),
        b"12",
        {(1, 2): 3},
    ]
    put(saver, thread(), {"messages": messages, "others": others})

    assert await lines(client, GRAPH) == [
        "user: This one",
        "user: [image_url]",
        "reasoning: Hm",
        'tool call (find): {"order": 7}',
        "tool result (find): " + "x" * 800_000,
        "assistant: A pair",
        "system: A dict",
    ]
    shown = [{"item": "tea"}, str(uuid.UUID(int=1)), "2026-01-02", "**********", "[2 B of bytes]", {"[1, 2]": 3}]
    assert json.loads((await conversation(client, GRAPH)).values["others"]) == shown


def delta_chat(saver, snapshot_frequency):
    def add_all(value, writes):
        for write in writes:
            value = add_messages(value, write)
        return value

    def model(state):
        last = state["messages"][-1]
        special = {"drop": [RemoveMessage(id=last.id)], "edit": [HumanMessage("edited", id=last.id)]}
        special["reset"] = Overwrite([AIMessage("anew", id="anew")])
        return {"messages": special.get(last.content, [AIMessage("re " + last.content, id="re" + last.id)])}

    channel = DeltaChannel(add_all, snapshot_frequency=snapshot_frequency)
    return chain(saver, TypedDict("Chat", {"messages": Annotated[list, channel]}), model=model)


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("durability", ["async", "exit"])
@pytest.mark.parametrize("snapshot_frequency", [5, 1000])
async def test_a_delta_channel_has_the_messages_of_get_state(
    async_saver, client, monkeypatch, snapshot_frequency, durability
):
    async def check():
        wanted = [each.content for each in (await graph.aget_state(thread())).values["messages"]]
        found = await conversation(client, GRAPH)
        assert ([each.text for each in found.messages], found.note) == (wanted, "")

    monkeypatch.setattr(decoder, "_PAGE", 4)
    graph = delta_chat(async_saver, snapshot_frequency)
    for text in ("one", "drop", "edit", "two", "reset", "three"):
        await graph.ainvoke({"messages": [HumanMessage(text, id=text)]}, thread(), durability=durability)
        await check()
    await async_saver.aprune(["t"])
    await check()


async def test_a_deep_agent_s_thread_is_shown_after_an_approval(async_saver, client):
    class Model(GenericFakeChatModel):
        def bind_tools(self, *_, **__):
            return self

    def refund(order: int) -> str:
        """Pays the money back."""
        return "paid"

    model = Model(
        messages=iter([AIMessage("", tool_calls=[{"name": "refund", "args": {"order": 7}, "id": "c"}]), "Done"])
    )
    create = pytest.importorskip("deepagents").create_deep_agent
    agent = create(model, [refund], interrupt_on={"refund": True}, checkpointer=async_saver)
    await agent.ainvoke({"messages": ["Refund 7"]}, thread())
    await agent.ainvoke(Command(resume={"decisions": [{"type": "approve"}]}), thread())
    wanted = ["user: Refund 7", 'tool call (refund): {"order": 7}', "tool result (refund): paid", "assistant: Done"]
    assert await lines(client, GRAPH) == wanted


async def test_a_delta_channel_whose_start_is_gone_says_so(async_saver, client):
    graph = delta_chat(async_saver, 1000)
    for text in ("one", "two"):
        await graph.ainvoke({"messages": [HumanMessage(text, id=text)]}, thread(), durability="sync")
    snapshot = await client.agent(GRAPH).read()
    await client.agent("cut").append(tallystick.ops.replace(snapshot.state))
    assert "Earlier messages are missing" in (await conversation(client, "cut")).note


async def test_an_encrypted_thread_says_so(new_saver, client):
    put(new_saver(serde=EncryptedSerializer(Reversing())), thread(), {"messages": [HumanMessage("private")]})
    found = await conversation(client, GRAPH)
    assert (found.messages, found.values, "encrypted" in found.note) == ([], {}, True)


def test_each_form_of_messagepack_is_decoded_as_by_its_library():
    numbers = [sign * 2**bits + by for bits in (0, 5, 7, 8, 15, 16, 31, 32, 62) for sign in (1, -1) for by in (-1, 0)]
    values = [None, True, False, 1.5, 2**64 - 1, "é", *numbers]
    for count in (0, 1, 2, 4, 8, 15, 16, 31, 32, 255, 256, 2**16):
        values += ["x" * count, b"\xff" * count, [None] * count, dict.fromkeys(range(count))]
        assert unpack_plain(ormsgpack.packb(ormsgpack.Ext(99, b"e" * count))) == b"e" * count
    assert unpack_plain(ormsgpack.packb(values, option=ormsgpack.OPT_NON_STR_KEYS)) == values
    for damaged in (b"", b"\xc1", b"\xdd\xff\xff\xff\xff", b"\xa5abc"):
        with pytest.raises(ValueError, match="MessagePack"):
            unpack_plain(damaged)


def test_objects_as_keys_are_decoded_and_deep_nesting_is_refused():
    key = ormsgpack.packb(ormsgpack.Ext(0, ormsgpack.packb(["builtins", "frozenset", [1]])))
    nested = b"\x81" + key + b"\xa1\xff"
    assert unpack_plain(nested) == {"[1]": "\ufffd"}
    for _ in range(2000):
        nested = ormsgpack.packb(ormsgpack.Ext(7, nested))
    with pytest.raises(RecursionError):
        unpack_plain(nested)


def test_the_page(run_page):
    run_page("docs/integrations/conversations.md")
