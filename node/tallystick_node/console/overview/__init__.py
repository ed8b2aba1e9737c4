"""The overview of a namespace: questions, agents, contexts and nodes."""
