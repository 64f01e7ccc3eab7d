"""Benchmarks of individual request types."""
