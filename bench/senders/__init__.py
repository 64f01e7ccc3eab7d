"""The benchmark of small writes from many connections."""
