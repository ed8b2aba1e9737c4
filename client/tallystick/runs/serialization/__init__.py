"""How the arguments and results of steps become JSON, and come back as the same values."""
