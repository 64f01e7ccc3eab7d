"""Finds the latest or earliest point of each series within a time range. The entry point is `search.latest_points`."""
