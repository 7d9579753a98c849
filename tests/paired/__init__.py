"""Compares two commits on the same simulated seeds: ``python -m tests.paired`` (docs/dev/paired-runs.md).

:mod:`.sets` names the seeds, :mod:`.trees` joins a commit with the simulator, and :mod:`.sides` runs it or reads its
kept results. :mod:`.report` pairs the two sides, and :mod:`.command` is the command line.
"""
