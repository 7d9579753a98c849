"""Calculates what a model needs from a machine, without importing torch or downloading weights.

Start at :mod:`.shape`, which describes a model by its sizes. It may import ``atoll.protocol`` and ``models``.
"""
