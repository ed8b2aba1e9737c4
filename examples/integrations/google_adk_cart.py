"""An agent of Google's ADK whose session outlives the program. It needs no model and no key.

    pip install '.[google-adk]'
    python examples/integrations/google_adk_cart.py tea
    python examples/integrations/google_adk_cart.py milk     # the cart still has the tea

The sessions are in the folder `./agents`.
"""

import asyncio
import sys
from collections.abc import AsyncGenerator

from google.adk.agents import LlmAgent
from google.adk.models.base_llm import BaseLlm
from google.adk.models.llm_request import LlmRequest
from google.adk.models.llm_response import LlmResponse
from google.adk.runners import Runner
from google.adk.tools.tool_context import ToolContext
from google.genai import types

from tallystick.integrations.google_adk import TallystickSessionService


class ScriptedModel(BaseLlm):
    """Calls the tool with the user's text, and then reports the result. Put a real model in its place."""

    model: str = "scripted"

    async def generate_content_async(
        self,
        llm_request: LlmRequest,
        stream: bool = False,  # noqa: ARG002
    ) -> AsyncGenerator[LlmResponse]:
        last = llm_request.contents[-1].parts[0]
        if last.function_response:
            part = types.Part(text=f"The cart has: {', '.join(last.function_response.response['cart'])}.")
        else:
            part = types.Part.from_function_call(name="add_to_cart", args={"item": last.text})
        yield LlmResponse(content=types.Content(role="model", parts=[part]))


def add_to_cart(item: str, tool_context: ToolContext) -> dict[str, list[str]]:
    """Put an item into the cart."""
    tool_context.state["cart"] = [*tool_context.state.get("cart", []), item]
    return {"cart": tool_context.state["cart"]}


async def main(item: str) -> None:
    clerk = LlmAgent(name="clerk", model=ScriptedModel(), tools=[add_to_cart])
    async with TallystickSessionService("./agents") as sessions:
        runner = Runner(agent=clerk, app_name="shop", session_service=sessions, auto_create_session=True)
        message = types.Content(role="user", parts=[types.Part(text=item)])
        async for event in runner.run_async(user_id="ann", session_id="visit-1", new_message=message):
            if event.is_final_response():
                print(event.content.parts[0].text)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1] if len(sys.argv) > 1 else "tea"))
