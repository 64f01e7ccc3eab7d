"""Encodes and decodes pages of numbers, strings and bytes."""
