"""The page and the example of the checkpointer."""

from __future__ import annotations


def test_the_page(run_page):
    run_page("docs/integrations/langgraph.md")


def test_the_example(run_example):
    first, second = (
        run_example("integrations/langgraph_refund.py"),
        run_example("integrations/langgraph_refund.py", "yes"),
    )

    assert "reserved 30" in first and "question: Refund 30 for order 17?" in first
    assert second.splitlines() == ["refunded 30", "ai: The refund for order 17 is on its way."]
