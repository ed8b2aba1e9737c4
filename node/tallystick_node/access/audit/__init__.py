"""The audit log: a line for each call, in a hash chain.

`log.py` takes lines from the event loop, `lines.py` has their format, `writer.py` and `files.py` store them,
`resume.py` finds the end of the chain at a start, and `verify.py` checks a folder.
"""
