"""Model configuration, presets, tensor specifications, model implementations, the loss and checkpoint files.

The entry point is :mod:`.config`. It may import ``atoll.node.hub`` and ``atoll.protocol``.
"""
