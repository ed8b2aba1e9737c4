"""A store of conversations with its own client, in a run that has secrets."""

from pydantic_ai import Agent, Conversation

from tallystick.integrations.pydantic_ai import TallystickConversationStore
from tests.integrations.run_secrets import MARK, VALUE, run_with_secret


async def test_the_store_redacts_the_secrets_of_the_calling_run(endpoints, namespace, monkeypatch):
    result = await Agent("test").run(VALUE, conversation=Conversation(conversation_id="ann"))
    async with TallystickConversationStore(endpoints, namespace=namespace) as store:
        await run_with_secret(endpoints, namespace, monkeypatch, lambda _agent: store.save(result))
        assert (await store.load("ann")).messages[0].parts[0].content == MARK
