"""The types json and jsonb. Both are strings in DuckDB; a jsonb is in its canonical form."""
