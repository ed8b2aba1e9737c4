"""The plumbing that the client and the node share: frames, keys, files and tasks. `_model` has the shared values."""
