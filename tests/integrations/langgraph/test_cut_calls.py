"""The usage of model calls that are cut off."""

import asyncio

import pytest
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessageChunk
from langchain_core.outputs import ChatGenerationChunk
from langgraph.graph import MessagesState, StateGraph

import tallystick
from tallystick.integrations.langgraph import run_graph
from tests.integrations.cut_calls import CutCalls

pytestmark = pytest.mark.slow


class TestCutCalls(CutCalls):
    async def say(self, agent, stream, then=None, **options):
        class Streaming(BaseChatModel):
            @property
            def _llm_type(self):
                return "streaming"

            def _generate(self, *_args, **_options):
                raise NotImplementedError

            async def _astream(self, *_args, **_options):
                async for tokens in stream():
                    used = {"input_tokens": tokens, "output_tokens": 0, "total_tokens": tokens}
                    yield ChatGenerationChunk(message=AIMessageChunk("Well", usage_metadata=used if tokens else None))

        async def think(state):
            reply = await Streaming().ainvoke(state["messages"])
            if then:
                await then()
            return {"messages": [reply]}

        graph = StateGraph(MessagesState).add_node(think).set_entry_point("think").compile()
        await run_graph(
            agent, graph, {"messages": [("user", "go")]}, {"configurable": {"thread_id": agent.name}}, **options
        )

    @pytest.mark.parametrize("is_suspended", [False, True])
    def test_a_task_that_runs_again_after_a_complete_call_gives_no_warning(self, is_suspended):
        def then():
            return tallystick.current_run().agent.sleep(60) if is_suspended else asyncio.sleep(10)

        assert self.warnings_after("kill after the call", then=then) == 0
