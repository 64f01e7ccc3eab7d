"""Remembers which values of tags and attributes pass a scan's conditions, so that programs need no engine for them.

A verdict depends only on the conditions and the values, so it holds for every user and version of a schema.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np

from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.limits import KIB, MIB
from iotdb_cluster.query.programs import FILTERED_DEVICES_MAX
from iotdb_cluster.table_sql.plan.scans import DevicePredicate, tested_labels
from iotdb_cluster.tables.scans.interface import DeviceList

VERDICTS_BYTES_MAX = 8 * MIB
VERDICTS_MAX = 2 * FILTERED_DEVICES_MAX  # of one list of conditions
VALUE_BYTES = 130  # the estimated memory of a value and its share of a verdict, without its characters

type Verdicts = Mapping[tuple[str | None, ...], bool]
"""Whether a device passes, by its values of the `tested_labels`."""

_verdicts = Cache[tuple[str, ...], Verdicts]("table_device_verdicts", bytes_max=VERDICTS_BYTES_MAX)


def known_verdicts(conditions: tuple[str, ...]) -> Verdicts | None:
    """Return the verdicts for the SQL of some conditions, if the engine has evaluated it."""
    return _verdicts.get(conditions) if conditions else {(): True}


def record_verdicts(tests: Sequence[DevicePredicate], devices: DeviceList, passing: Int64Array) -> None:
    """Record that only the devices at the positions `passing` satisfy the tests, if a program could use that."""
    if len(devices) > FILTERED_DEVICES_MAX or any(test.is_optional for test in tests):
        return
    conditions = tuple(test.sql for test in tests)
    values = zip(*(devices.labels[label].to_pylist() for label in tested_labels(tests)), strict=True)
    verdicts = dict(zip(values, np.isin(np.arange(len(devices)), passing).tolist(), strict=True))
    earlier = _verdicts.get(conditions) or {}
    if verdicts.keys() <= earlier.keys():
        return
    if len(earlier) + len(verdicts) <= VERDICTS_MAX:
        verdicts |= earlier
    size = sum(VALUE_BYTES + len(value or "") for labels in verdicts for value in labels)
    _verdicts.put(conditions, verdicts, KIB + sum(map(len, conditions)) + size)
