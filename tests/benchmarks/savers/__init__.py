"""The LangGraph saver beside those for Postgres and SQLite: their speed, and what the kit finds of them."""
