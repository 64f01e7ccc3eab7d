"""SELECT over tables, in five stages: parse, bind, optimize, generate and execute. See docs/design/table-queries.md.

`execute.execution` is the entry point. It loads sqlglot and DuckDB, so import it only when a query needs it, on a
worker thread.
"""
