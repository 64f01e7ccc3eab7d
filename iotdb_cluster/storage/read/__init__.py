"""Reads shard snapshots: one device at a time, multi-device scans, statistics and digests."""
