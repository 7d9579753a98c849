"""Model configuration, presets, tensor specifications, model implementations and export.

The entry point is :mod:`.config`. It may import ``atoll.protocol``.
"""
