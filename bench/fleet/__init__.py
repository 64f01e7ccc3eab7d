"""Benchmarks of many devices that each send one row at a time."""
