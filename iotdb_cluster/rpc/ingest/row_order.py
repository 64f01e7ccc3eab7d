"""Distributes the rows of a call over blocks, so that the last write to a device and timestamp still wins."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

import numpy as np

from iotdb_cluster.common.columns import Int64Array

_QUOTES = dict.fromkeys(map(ord, '`"\\'))


def device_keys(names: Sequence[str]) -> Int64Array:
    """Return a key for each name, equal for all spellings of a path. A collision only keeps more rows in order."""
    joined = "\0".join(names)
    if "`" in joined and joined.count("\0") == len(names) - 1:
        names = joined.translate(_QUOTES).split("\0")
    return np.fromiter(map(hash, names), np.int64, len(names))


def has_device_under_two_labels(labels: Int64Array, devices: Int64Array) -> bool:
    """Return whether some rows have the same device key and different labels."""
    order = devices.argsort()
    devices, labels = devices.take(order), labels.take(order)
    return bool(np.count_nonzero((devices[1:] == devices[:-1]) & (labels[1:] != labels[:-1])))


def group_rows(
    labels: Int64Array, devices: Int64Array | None = None, times: Int64Array | None = None
) -> tuple[Int64Array, list[tuple[int, int]]]:
    """Return the row numbers sorted into groups, and (start, stop) of each group among them.

    The rows of a group have one label and keep their order. So do rows of different groups that have the same device
    and, if `times` is given, the same time. A label gets several groups only if that requires it.
    """
    if devices is not None:
        order = devices.argsort(kind="stable") if times is None else np.lexsort((times, devices))
        same = np.diff(devices[order]) == 0
        if times is not None:
            same &= times[order[1:]] == times[order[:-1]]
        overtakes = same & (np.diff(labels[order]) < 0)
        if overtakes.any():
            rounds = overtakes.cumsum()
            rounds -= np.maximum.accumulate(np.where(same, 0, rounds))
            labels = labels.copy()
            labels[order[1:]] += rounds * (labels.max() + 1)
    order = labels.argsort(kind="stable")
    ordered = labels[order]
    edges = (ordered[1:] != ordered[:-1]).nonzero()[0] + 1
    return order, list(pairwise([0, *edges.tolist(), len(order)]))
