"""Precomputed statistics of pages, and aggregation over series and time windows."""
