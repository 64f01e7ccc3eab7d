"""Stages: the parts of a plan that can run on a few devices at a time."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TypeAlias

Division: TypeAlias = Mapping[str, Sequence[str]]
"""The labels by which some scans are divided, by the name of the scan. The labels in the same position are equal."""


@dataclass(frozen=True, slots=True, eq=False)
class Stage:
    """A subtree that reads the scans `inputs`, and returns `columns` under its `name`.

    Under each of its `divisions`, its rows are those of separate runs for each value of the labels. Each run gets all
    rows of the scans that are not divided.
    """

    name: str
    inputs: frozenset[str]
    columns: Sequence[str]
    divisions: Sequence[Division]
