"""A research team. A lead splits a topic into questions, a child run answers each one, and all share one plan."""

import asyncio
import sys

import tallystick
from examples import model

QUESTIONS = 20

ask = tallystick.step(model.ask)  # A step that fails is tried five times, with growing pauses.


@tallystick.workflow(strict=True)
async def investigate(agent, team, question):
    @tallystick.step  # The others change the plan all the time, so it is read inside a step.
    async def answer():
        async with agent.client.context(team) as plan:
            plan.map("status")[question] = "in progress"
            finding = await model.ask(f"{question}\nThe others have found: {dict(plan.map('findings'))}")
            plan.map("findings")[question] = finding
            plan.map("status")[question] = "done"
            await plan.flush()
        return finding

    return await answer()


@tallystick.workflow(strict=True)
async def research(agent, topic):
    listed = await ask(f"List {QUESTIONS} questions about {topic}, one on each line, and nothing else.")
    questions = [line for line in listed.splitlines() if line.strip()][:QUESTIONS]
    children = [
        await agent.client.agent(f"{agent.name}/{number}").start(investigate, agent.name, question)
        for number, question in enumerate(questions)
    ]
    results = await agent.results(children, return_exceptions=True)  # The lead holds no worker while it waits.
    findings = [each for each in results if isinstance(each, str)]  # A child that has failed is left out.
    return await ask(f"Write a report on {topic} from these {len(findings)} findings.\n" + "\n".join(findings))


async def main(team, topic):
    async with tallystick.connect() as client:  # The variable TALLYSTICK_ENDPOINTS names a folder or a cluster.
        run = await client.agent(team).start(research, topic, id="report")  # The same id finds the same run again.
        print(await run.result())


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
