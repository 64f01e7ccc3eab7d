"""Chunk files that several sparse shards share, with their manifest, flush and compaction."""
