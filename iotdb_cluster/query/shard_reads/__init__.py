"""Executes point requests on the shards of a data group. `pushdown` is the entry point."""
