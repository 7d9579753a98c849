"""``atoll compare``: trains several manifests or scenarios and reports whether their losses differ.

A comparison is a table of *rows*. Each row is a manifest plus a scenario, and is compared with a *reference* row. A
*run* (or job) trains one row with one seed, using simulated peers or real local nodes.

Start reading at :func:`.command.run_compare`. See docs/reference/compare.md for the user's guide.
"""
