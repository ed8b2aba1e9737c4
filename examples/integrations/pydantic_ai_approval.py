"""An agent of Pydantic AI whose conversation and approval survive a restart. It needs no model and no key.

Run it twice: the first run stops at a refund that needs approval, the second approves it and finishes.

    python examples/integrations/pydantic_ai_approval.py [FOLDER or ADDRESSES]
"""

import asyncio
import sys

from pydantic_ai import Agent, Conversation, DeferredToolRequests, ModelMessage, ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import AgentInfo, FunctionModel

from tallystick.integrations.pydantic_ai import TallystickConversationStore


def scripted(messages: list[ModelMessage], _: AgentInfo) -> ModelResponse:
    """Stands in for a model: calls the tool, and then answers."""
    if messages[-1].parts[-1].part_kind == "tool-return":
        return ModelResponse(parts=[TextPart("Order 7 is refunded.")])
    return ModelResponse(parts=[ToolCallPart("refund", {"order": 7})])


agent = Agent(FunctionModel(scripted), output_type=[str, DeferredToolRequests])


@agent.tool_plain(requires_approval=True)
def refund(order: int) -> str:
    """Refund an order."""
    print(f"refunding order {order}")
    return "done"


async def main(where: str) -> None:
    async with TallystickConversationStore(where) as store:
        conversation = await store.load("customer-1") or Conversation(conversation_id="customer-1")
        waiting = conversation.deferred_tool_requests
        if waiting is None:
            await store.save(await agent.run("Please refund order 7.", conversation=conversation))
            print("refund waits for approval: run this program again")
            return
        approvals = waiting.build_results(approve_all=True)
        result = await agent.run(conversation=conversation, deferred_tool_results=approvals)
        await store.save(result)
        print(result.output)
        print(f"the conversation has {len(result.conversation.messages)} messages")


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1] if len(sys.argv) > 1 else "./agents"))
