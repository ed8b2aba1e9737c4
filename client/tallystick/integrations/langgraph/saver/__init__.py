"""`TallystickSaver`: the checkpointer. Begin with `saver.py`."""
