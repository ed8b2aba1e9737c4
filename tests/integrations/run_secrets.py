"""Lets a run that has resolved a secret use a framework's store, whose own client knows no secrets."""

import tallystick
from tallystick.secrets import Env

VALUE = "planted-0123456789abcdef01234567"
MARK = "{{secret:env:CRM_KEY}}"


async def run_with_secret(endpoints, namespace, monkeypatch, body):
    """Await `body(agent)` in such a run, and return the run's warnings."""

    @tallystick.workflow
    async def with_secret(agent):
        await agent.client.secrets.resolve({"$secret": "env:CRM_KEY"})
        await body(agent)

    monkeypatch.setenv("CRM_KEY", VALUE)
    async with (
        tallystick.connect(endpoints, namespace=namespace, secrets=[Env("CRM_KEY")]) as client,
        client.worker(with_secret),
    ):
        run = await client.agent("ann").start(with_secret)
        await run.result(timeout_s=120)
        return (await run.info()).warnings
