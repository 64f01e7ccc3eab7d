"""Authenticated connections between nodes, which carry calls and one-way Raft batches."""
