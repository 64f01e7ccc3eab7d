"""Benchmarks of the storage engine, without a server."""
