"""Splits a statement into its shape and literals, and parses the shape."""
