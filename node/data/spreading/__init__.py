"""Draws evenly from data that may be sorted, for runs with ``data.sampling = 2``. docs/spec/samples.md specifies it.

:mod:`.interleaving` orders the parts of an epoch, and :mod:`.validation` chooses what is held out. :mod:`.advice`
tells the user where they fall short. The package may import what ``data`` may.
"""
