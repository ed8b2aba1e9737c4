"""What people see of a thread or a session."""

from tallystick.integrations._conversations import conversation_of


async def conversation(client, name, seq=None, **options):
    agent = client.agent(name)
    snapshot = await agent.read(seq=seq)
    return await conversation_of(client, agent, snapshot.state, snapshot.seq, **options)


async def lines(client, name, **options):
    return [f"{each.heading}: {each.text}" for each in (await conversation(client, name, **options)).messages]
