"""An agent that books a trip, and its tests."""
