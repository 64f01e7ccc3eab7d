"""Executes HOLD: finds the `readings` around a time range, `cuts` spans, and returns them through a `cursor`."""
