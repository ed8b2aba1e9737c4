"""Strategies for the commands of the core."""

from collections.abc import Callable
from typing import Any

from hypothesis import strategies as st


def built[T](
    kind: Callable[..., T], /, *arguments: st.SearchStrategy[Any], **named: st.SearchStrategy[Any]
) -> st.SearchStrategy[T]:
    """As `st.builds`, which would evaluate a struct's annotations and miss the imports that exist only for mypy."""
    return st.builds(lambda *values, **by_name: kind(*values, **by_name), *arguments, **named)
