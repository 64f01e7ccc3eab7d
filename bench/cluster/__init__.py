"""Benchmarks of recovery and of scaling with the number of nodes."""
