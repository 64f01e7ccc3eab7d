"""Typed scalar expressions: types, conversions, operators, and the record that defines a function."""
