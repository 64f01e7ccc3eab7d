"""SELECT in table sessions: sqlglot parses it, `translator` generates SQL from it, and DuckDB runs that over scans.

`execution` is the entry point. It loads both libraries, so import it only when a query needs it, on a worker thread.
See docs/design/table-queries.md.
"""
