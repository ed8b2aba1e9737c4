"""A session with its own client, in a run that has secrets."""

from tallystick.integrations.openai_agents import TallystickSessions
from tests.integrations.run_secrets import MARK, VALUE, run_with_secret


async def test_a_session_redacts_the_secrets_of_the_calling_run(endpoints, namespace, monkeypatch):
    async with TallystickSessions(endpoints, namespace=namespace) as sessions:
        session, items = sessions.session("ann"), [{"role": "user", "content": VALUE}]
        await run_with_secret(endpoints, namespace, monkeypatch, lambda _agent: session.add_items(items))
        assert await session.get_items() == [{"role": "user", "content": MARK}]
