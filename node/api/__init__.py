"""The Python API: a user's own model and training loop as a peer. ``atoll`` exports its public names.

Start at :func:`.joining.join`. This package runs in the user's process, and may import every other package of the node.
"""
