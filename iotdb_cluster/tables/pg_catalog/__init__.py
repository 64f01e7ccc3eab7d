"""PostgreSQL's pg_catalog and information_schema: their relations, their rows for one user, and the system functions.

This package is plain Python. `table_sql/postgres/system` connects it to the translator.
"""
