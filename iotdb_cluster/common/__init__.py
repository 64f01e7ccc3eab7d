"""Definitions that any package may import: errors, limits, columns, blocks, caches and small value types."""
