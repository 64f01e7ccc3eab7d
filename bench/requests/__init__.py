"""Benchmarks of individual request types, and a load generator."""
