"""Chunk files that several sparse shards share, and their common manifest."""
