"""The Tallystick node and its command line.

A feature of the replicated log has three files of its name: `core/X.py` decides, `storage/state/X.py` stores, and
`api/X.py` serves. `runtime/` puts the parts together and runs them. CONTRIBUTING.md has a table of all folders.
"""
