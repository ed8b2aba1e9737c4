"""The page of a shared context."""
