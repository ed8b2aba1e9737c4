"""Small helpers that know nothing of agents or clusters, for the client and the node."""
