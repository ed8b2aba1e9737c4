"""`TallystickStore`: LangGraph's store for data that threads share. Begin with `store.py`."""
