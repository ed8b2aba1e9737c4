"""The audit log: a line for each call, in a hash chain.

`log.py` takes lines from the event loop, `lines.py` has their format, `writer.py` and `files.py` store them, and
`verify.py` checks a folder.
"""
