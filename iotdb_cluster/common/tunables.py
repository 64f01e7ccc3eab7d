"""Declares a threshold together with the values that tests give it."""

from __future__ import annotations


def tunable[Number: (int, float)](default: Number, *, tests: tuple[float, ...] = (), **presets: float) -> Number:  # noqa: ARG001
    """Return `default`, the value of a module constant that selects a path or a batch size but changes no result.

    `presets` gives its value in each named set of thresholds that some tests lower together. Seeded tests draw from
    those and from `tests`. Only `tests/simulator/thresholds.py`, which no node imports, uses these values. It reads
    them from the source, so they must be literals.
    """
    return default
