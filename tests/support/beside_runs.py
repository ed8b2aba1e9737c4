"""Lets a test's run make a write that it would refuse, at an exact place between its calls."""

from tallystick.runs.scope import outside_runs


async def beside_run(write):
    """Await a write as another task of the program would, which belongs to no run."""
    with outside_runs():
        return await write
