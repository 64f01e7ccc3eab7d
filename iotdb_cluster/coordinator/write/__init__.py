"""Runs inserts: resolves the series, splits the rows by slot and proposes log entries."""
