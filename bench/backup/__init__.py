"""Checks backup repositories and restores on real processes, and measures their cost."""
