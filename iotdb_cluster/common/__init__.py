"""Definitions that any package may import: errors, limits, columns, caches and small value types."""
