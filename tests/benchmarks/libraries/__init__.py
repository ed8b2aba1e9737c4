"""One agent with Tallystick, DBOS and LangGraph, killed and continued: `make bench-libraries`."""
