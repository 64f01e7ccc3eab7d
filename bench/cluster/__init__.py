"""Benchmarks of catching up, joining, and scaling with the number of nodes."""
