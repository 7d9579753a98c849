"""Long looks at single promises: ``python -m tests.soak --help``. docs/reference/results.md has the results."""
