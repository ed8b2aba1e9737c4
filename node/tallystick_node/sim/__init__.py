"""Simulation of a cluster: real nodes and clients in one process, with virtual time and faults derived from a seed."""

from tallystick_node.sim.cluster import SimCluster, SimulationFailed
from tallystick_node.sim.loop import Deadlock
from tallystick_node.sim.real_io import RealIOError

__all__ = ["Deadlock", "RealIOError", "SimCluster", "SimulationFailed"]
