"""Repositories of incremental snapshots, in a directory or in S3: their format, locks, writing and upkeep."""
