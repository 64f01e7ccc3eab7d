"""Generated views with joins and window functions, and histories that change all of their sources."""
