"""The version of the package, also printed by `tallystick --version`."""

__version__ = "0.5.0.dev0"
