"""Resolves the names and types of a syntax tree, and builds its plan."""
