"""Tasks as people read them."""

from a2a.types import Message, Part, Role

from tests.integrations.a2a.harness import save, task
from tests.integrations.conversations import lines


async def test_a_task_with_its_later_changes_is_shown_as_messages(store, client):
    booking = task(parts=["Tab"])
    booking.history.append(Message(role=Role.ROLE_USER, parts=[Part(text="Book"), Part(raw=b"1", filename="a.png")]))
    version = await save(store, booking)
    booking.artifacts[0].parts.append(Part(text="le 4"))
    booking.status.message.role = Role.ROLE_AGENT
    booking.status.message.parts.add().data.struct_value["free"] = True
    await save(store, booking, version)

    assert await lines(client, "a2a/ann/t") == ["user: Book\n[a.png]", 'assistant: {"free": true}', "artifact: Table 4"]
