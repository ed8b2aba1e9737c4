"""Workflows beside those of DBOS: how soon runs begin, recover and stream, how many run, and what waiting costs."""
