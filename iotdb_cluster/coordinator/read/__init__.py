"""Runs queries: sends their reads to the data groups, caches results, logs slow queries."""
