"""Small conversations for the tests."""

from pydantic_ai import Conversation, ModelRequest, UserPromptPart


def said(*contents):
    return [ModelRequest(parts=[UserPromptPart(content)]) for content in contents]


def texts(conversation):
    return [message.parts[0].content for message in conversation.messages]


async def saved(store, *contents, name="c", scope=None):
    conversation = Conversation(conversation_id=name, messages=said(*contents))
    await store.save(conversation, scope=scope)
    return conversation


async def extend(store, *contents, name="c"):
    conversation = await store.load(name, limit=1)
    conversation.messages += said(*contents)
    return await store.save(conversation)
