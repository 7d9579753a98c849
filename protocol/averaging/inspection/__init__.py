"""Measurements of a round's chunks that reveal dishonest members, for runs with ``round.robust``. They do no I/O.

The entry points are :mod:`.magnitudes`, which finds averages that are too large, and :mod:`.free_riding`, which finds
contributions that took no training. It may import what ``averaging`` may import.
"""
