"""A research team. A lead puts questions on a shared board, and child runs claim and answer them."""

import asyncio
import sys

import tallystick
from examples import model

QUESTIONS = 20
RESEARCHERS = 6

ask = tallystick.step(attempts=5)(model.ask)  # The pauses between the attempts grow.


async def investigate(agent, team, task):
    content = await agent.read_context(team, key=task)  # A replay gets the same content.
    try:
        finding = await ask(
            f"{content['tasks'][task]['question']}\nThe others have found: {content.get('findings', [])}"
        )
    except Exception:  # noqa: BLE001 - all attempts have failed, so the report does without this finding
        finding = None

    def hand_in(plan):
        if task not in plan.board("tasks").tasks(status="open"):
            return  # Another researcher was cancelled between its edit and the end of its claim.
        if finding:
            plan.list("findings").append(finding)
        plan.board("tasks").set(task, status="done" if finding else "failed")
        plan.counter("open").add(-1)

    await agent.edit_context(team, hand_in, key=task)


@tallystick.workflow
async def researcher(agent, team, tasks):
    for task in tasks:
        try:
            claim = await agent.claim(team, "tasks", task)
        except tallystick.Conflict, tallystick.StaleOwner:
            continue  # Another researcher has this task.
        await investigate(agent, team, task)
        await claim.finish()


@tallystick.workflow
async def research(agent, topic):
    listed = await ask(f"List {QUESTIONS} questions about {topic}, one on each line, and nothing else.")
    questions = [line for line in listed.splitlines() if line.strip()][:QUESTIONS]

    def add_tasks(plan):
        if list(plan.board("tasks")):
            raise ValueError(f"{agent.name} already has a plan, so choose another agent for a new report")
        for number, question in enumerate(questions, 1):
            plan.board("tasks").add(f"{number:02}", question=question)
        plan.counter("open").add(len(questions))
        return list(plan.board("tasks"))

    tasks = await agent.edit_context(agent.name, add_tasks)
    for number in range(RESEARCHERS):
        await agent.client.agent(f"{agent.name}/{number}").start(researcher, agent.name, tasks)
    # The lead holds no worker while it waits.
    await agent.wait_for(agent.client.context(agent.name), path="/open", equals=0, timeout_s=3600)
    findings = (await agent.read_context(agent.name)).get("findings", [])
    return await ask(f"Write a report on {topic} from these {len(findings)} findings.\n" + "\n".join(findings))


async def main(team, topic):
    async with tallystick.connect() as client:  # The variable TALLYSTICK_ENDPOINTS names a folder or a cluster.
        run = await client.agent(team).start(research, topic, id="report")  # The same id finds the same run again.
        print(await run.result())


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
