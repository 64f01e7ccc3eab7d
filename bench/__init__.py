"""Benchmarks and soak tests. Run them with their make targets, or as `python -m bench.NAME`."""
