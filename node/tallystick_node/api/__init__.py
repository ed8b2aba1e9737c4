"""The gRPC services that clients call, one module for each. Begin with `logs.py`, which appends and reads.

A servicer checks a request, submits a command to the replicated log or queries the state, and builds the response.
`server.py` serves them all behind `guard/`, as single gRPC calls and over call streams (`call_stream.py`).
"""
