"""Lets an observer or a node audit a run on its device (:mod:`atoll.protocol.audit`).

Start at :mod:`.duty`. It is part of ``runtime``, and may import the same packages.
"""
