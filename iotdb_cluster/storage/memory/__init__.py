"""Memtables, with their write buffers and sorted runs."""
