"""Divides a share of a node's time among recurring jobs."""

from __future__ import annotations

from collections.abc import Iterable


def fair_share(total: float, other_demands: Iterable[float]) -> float:
    """Return the share of time that a job may use, if all together get `total`.

    Jobs that demand less than an equal share get what they demand, and the others divide the rest equally.
    """
    demands = sorted(other_demands, reverse=True)
    while demands and demands[-1] < total / (len(demands) + 1):
        total -= demands.pop()
    return total / (len(demands) + 1)
