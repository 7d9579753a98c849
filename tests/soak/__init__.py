"""Long looks at single promises: ``python -m tests.soak --help``. docs/benchmarks.md has the results."""
