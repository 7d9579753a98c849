"""Long looks at single promises: ``python -m tests.soak --help``."""
