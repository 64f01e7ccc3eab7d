"""Alerts without I/O: their conditions, the episodes that readings give, and the messages about them."""
