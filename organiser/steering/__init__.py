"""Implements ``atoll run``: the changes that an owner makes to a live run.

The entry point is :class:`.live_run.Steering`. :mod:`.run_view` finds the peers and their states, :mod:`.proposer`
works out the next phase, and :mod:`.delivery` signs and spreads it.

The package is part of ``organiser``, and may import the same packages.
"""
