"""Streams of the real SDKs that end too early."""

import asyncio

import pytest
from langgraph.graph import MessagesState, StateGraph
from pydantic import BaseModel

import tallystick
from tallystick.integrations.langgraph import run_graph
from tests.integrations.unfinished_streams import check_cut_call_is_not_made, check_stream_is_repeated
from tests.support.model_server import model_server

pytestmark = pytest.mark.slow


# The package and the class of each model, and its further arguments.
MODELS = {
    "openai": ("langchain_openai", "ChatOpenAI", {}),
    "responses": ("langchain_openai", "ChatOpenAI", {"use_responses_api": True}),
    "anthropic": ("langchain_anthropic", "ChatAnthropic", {}),
    "deepseek": ("langchain_deepseek", "ChatDeepSeek", {}),
    "gemini": ("langchain_google_genai", "ChatGoogleGenerativeAI", {}),
    "groq": ("langchain_groq", "ChatGroq", {}),
    "mistral": ("langchain_mistralai", "ChatMistralAI", {}),
    "openrouter": ("langchain_openrouter", "ChatOpenRouter", {}),  # Install it by hand. It needs an older Pydantic.
    "xai": ("langchain_xai", "ChatXAI", {}),
}


def model_at(url, provider):
    package, name, options = MODELS[provider]
    return getattr(pytest.importorskip(package), name)(model="m", base_url=url, api_key="none", **options)


@pytest.mark.filterwarnings("ignore:Inheritance class AiohttpClientSession")  # In the SDK of Google.
@pytest.mark.long(keep=1)
@pytest.mark.parametrize("provider", MODELS)
def test_a_fragment_is_not_taken_for_the_reply(tmp_path, provider):
    def make_turn(url):
        async def think(state):
            return {"messages": [await model.ainvoke(state["messages"])]}

        async def turn(agent, prompt):
            return (await run_graph(agent, graph, {"messages": [("user", prompt)]}))["messages"][-1].text

        model = model_at(url, provider)
        graph = StateGraph(MessagesState).add_node(think).set_entry_point("think").compile()
        return turn

    check_stream_is_repeated(tmp_path, make_turn)


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("provider", ["openai", "responses"])
def test_a_tool_is_not_called_with_the_beginning_of_its_arguments(tmp_path, provider):
    def make_turn(url, mail):
        graph = pytest.importorskip("langchain.agents").create_agent(model_at(url, provider), [mail])
        return lambda agent, prompt: run_graph(agent, graph, {"messages": [("user", prompt)]})

    info = check_cut_call_is_not_made(tmp_path, make_turn, "ends within its arguments for 'mail'")
    assert (info.usage["output_tokens"], info.warnings) == (2, ())


class Receipt(BaseModel):
    order: int


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("streams", [False, True])
def test_structured_output_at_the_token_limit_is_paid_once_and_is_counted_or_reported(tmp_path, streams):
    def make_turn(url, _mail):
        async def extract(state):
            await model.with_structured_output(Receipt).ainvoke(state["messages"])

        model = model_at(url, "openai").model_copy(update={"disable_streaming": not streams})
        graph = StateGraph(MessagesState).add_node(extract).set_entry_point("extract").compile()
        return lambda agent, prompt: run_graph(agent, graph, {"messages": [("user", prompt)]})

    info = check_cut_call_is_not_made(tmp_path, make_turn, "length limit")
    if streams:  # The SDK raises its error before the chunk with the usage.
        assert ["the budget hasn't counted it" in each for each in info.warnings] == [True]
    else:
        assert (info.usage["output_tokens"], info.warnings) == (2, ())


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("provider", ["openai", "responses"])
def test_a_complete_streamed_tool_call_is_accepted(tmp_path, provider):
    @tallystick.workflow
    async def ask(agent) -> list[str]:
        state = await run_graph(agent, graph, {"messages": [("user", "pay, then short")]})
        return [each["name"] for each in state["messages"][-1].tool_calls]

    async def think(state):
        return {"messages": [await model.ainvoke(state["messages"])]}

    async def main():
        async with tallystick.connect(tmp_path / "agents") as client:
            return await client.agent("ann").run(ask)

    with model_server() as server:
        model = model_at(server.url, provider)
        graph = StateGraph(MessagesState).add_node(think).set_entry_point("think").compile()
        assert asyncio.run(main()) == ["pay"]
