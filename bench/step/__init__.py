"""Benchmarks of what an inner step costs."""
