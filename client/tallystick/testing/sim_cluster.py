"""Imports `SimCluster` from the node package, as no other module of the client does. It needs the extra [node]."""

from __future__ import annotations

try:
    from tallystick_node.sim import Deadlock, RealIOError, SimCluster, SimulationFailed
except ModuleNotFoundError as error:
    raise ImportError(f"SimCluster runs nodes: install 'tallystick[node]' ({error.name} is missing)") from error

__all__ = ["Deadlock", "RealIOError", "SimCluster", "SimulationFailed"]
