"""Replication from sites to a center, without I/O: its messages, and the encoding and comparison of rows."""
