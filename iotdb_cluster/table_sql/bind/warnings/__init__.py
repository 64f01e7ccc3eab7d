"""Finds the places where a valid query probably means something else. A warning never changes a result."""
