"""The mathematics of DiLoCo: parameter layout, global state, outer step, overlap and merging.

The entry point is :mod:`.outer_step`. It may import ``base`` and ``codecs``.
"""
