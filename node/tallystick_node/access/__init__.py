"""Access control: the identity of a caller, the rights that the rules give it, and the audit log.

`guard.py` puts these together for each call.
"""
