"""Binds the syntax of arrays, and set-returning functions."""
