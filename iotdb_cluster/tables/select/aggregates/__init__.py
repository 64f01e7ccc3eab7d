"""Aggregates beyond the basic ones: percentiles, regression, strings, and those over the readings of a device."""
