"""Sessions as people read them."""

from tests.integrations.conversations import conversation, lines
from tests.integrations.google_adk import test_runner

pytestmark = test_runner.pytestmark


async def test_a_run_with_a_tool_is_shown_as_messages(service, client):
    await test_runner.turn(test_runner.runner_of(service), "buy tea")
    assert await lines(client, "adk/sessions/shop/ann/s") == [
        "user: buy tea",
        'tool call (add): {"item": "tea"}',
        'tool result (add): {"result": "added"}',
        "assistant (clerk): seen 3",
    ]
    assert (await conversation(client, "adk/sessions/shop/ann/s")).values == {"tea": "true"}
    await service.close()
