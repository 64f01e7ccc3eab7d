"""Reads tables and views: their devices, rows and aggregation states, and the fragments that data groups run."""
