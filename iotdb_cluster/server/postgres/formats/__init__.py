"""Encodes and decodes Arrow columns in the text and binary formats of PostgreSQL, without a Python loop over rows."""
