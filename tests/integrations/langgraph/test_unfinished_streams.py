"""Streams of the real SDKs that end too early."""

import pytest
from langgraph.graph import MessagesState, StateGraph

from tallystick.integrations.langgraph import run_graph
from tests.integrations.unfinished_streams import check_stream_is_repeated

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
    "openrouter": ("langchain_openrouter", "ChatOpenRouter", {}),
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
