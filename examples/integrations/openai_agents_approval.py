"""An agent of the OpenAI Agents SDK whose approval survives a restart. It needs no model and no key.

Run it twice: the first run stops at a refund that needs approval, the second approves it and finishes.

    python examples/integrations/openai_agents_approval.py [FOLDER or ADDRESSES]
"""

import asyncio
import os
import sys

os.environ["OPENAI_AGENTS_DISABLE_TRACING"] = "1"  # before the import: the SDK sends traces to OpenAI otherwise

from agents import Agent, Runner, RunState, function_tool
from agents.testing import ScriptedModel, assistant_message, function_call

from tallystick.integrations.openai_agents import TallystickSessions


@function_tool(needs_approval=True)
def refund(order: int) -> str:
    """Refund an order."""
    print(f"refunding order {order}")
    return "done"


async def main(store: str) -> None:
    model = ScriptedModel()
    agent = Agent(name="support", model=model, tools=[refund])
    async with TallystickSessions(store) as sessions:
        session = sessions.session("customer-1")
        paused = await session.pop_run_state()
        if paused is None:
            model.enqueue([function_call("refund", {"order": 7}, call_id=os.urandom(8).hex())])
            result = await Runner.run(agent, "Please refund order 7.", session=session)
            await session.save_run_state(result.to_state().to_json())
            print(f"{result.interruptions[0].name} waits for approval: run this program again")
            return
        state = await RunState.from_json(agent, paused)
        for call in state.get_interruptions():
            state.approve(call)
        model.enqueue([assistant_message("Order 7 is refunded.")])
        result = await Runner.run(agent, state, session=session)
        print(result.final_output)
        print(f"the session has {len(await session.get_items())} items")


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1] if len(sys.argv) > 1 else "./agents"))
