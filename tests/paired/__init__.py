"""Compares two commits on the same simulated seeds: ``python -m tests.paired`` (docs/dev/testing.md).

Each side runs in a temporary copy of its commit, with the simulator of the working tree. That uses private names of the
engine, so after a refactoring it may not run an older commit. Name saved results then: a release in ``baselines/``, or
a file that ``--save`` has written in a checkout of that commit. To record a release::

    python -m tests.paired HEAD --save tests/paired/baselines/VERSION.json

Each of the four intervals misses its true value once in twenty comparisons, and one that includes 0 does not rule out a
difference. Sixteen storms reveal a sixfold failure timeout, but 24 do not reveal a doubled one. An ordinary run lasts a
quarter of an hour, so its first and last rounds weigh more than in a run of weeks.

:mod:`.sets` names the seeds, :mod:`.trees` joins a commit with the simulator, and :mod:`.sides` runs it or reads its
kept results. :mod:`.report` pairs the two sides, and :mod:`.command` is the command line.
"""
