"""The version of the package, also printed by `tallystick --version`."""

__version__ = "0.4.0.dev0"
