"""The health checks and the Prometheus metrics of a node."""
