"""Parses the statements of the table model, except queries."""
