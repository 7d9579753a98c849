"""Spares the organiser's commands passes over the data, by remembering one and by estimating from a sample.

The entry points are :mod:`.memory` and :mod:`.estimate`. It may import what ``data`` may.
"""
