"""Runs a planned query: opens its scans, feeds them to DuckDB, and accounts for its memory."""
