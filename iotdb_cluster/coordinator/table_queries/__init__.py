"""Runs table queries and INSERT statements: their engines, their reads of the cluster, and their results."""
