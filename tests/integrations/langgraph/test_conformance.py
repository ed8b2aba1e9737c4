"""LangGraph's own suite for checkpointers."""

from __future__ import annotations

from langgraph.checkpoint.conformance import checkpointer_test, validate


async def test_all_81_clauses_pass(async_saver):
    @checkpointer_test(name="TallystickSaver")
    async def made():
        yield async_saver

    results = (await validate(made)).results.values()

    assert [failure for result in results for failure in result.failures] == []
    assert [result.passed for result in results] == [True] * 8
    assert sum(result.tests_passed for result in results) == 81
