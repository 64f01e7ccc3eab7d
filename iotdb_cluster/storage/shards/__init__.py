"""The state of an open shard, and its snapshots for readers and for copies."""
