"""Writes DuckDB's SQL for a finished plan: the coordinator's query and the fragments of its scans."""
