"""Draws evenly from data that may be sorted. docs/spec/samples.md specifies it.

:mod:`.interleaving` orders the parts of an epoch, and :mod:`.validation` chooses what is held out. :mod:`.traffic`
limits what mixing costs, and :mod:`.advice` tells the user where it falls short. The package may import what
``data`` may.
"""
