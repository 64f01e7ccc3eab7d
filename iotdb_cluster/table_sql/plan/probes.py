"""Probes: small queries whose results narrow a scan before it is read."""

from __future__ import annotations

from dataclasses import dataclass

from iotdb_cluster.table_sql.expressions.types import Type

PROBED = "probed"  # the column of a probe's values
PROBED_VALUES_MAX = 10_000  # more strings do not narrow a scan, and more times only by their range


@dataclass(frozen=True, slots=True, eq=False)
class Probe:
    """A row of the scan `target` is needed only if `column symbol value` holds for one of the values of a query.

    `column` is the time, a tag or an attribute, by its name in the table. The values have this `type`, and come from
    the scans in `inputs`. The target waits for a probe that `is_awaited`; any other runs only if the target turns out
    to be large. If the probe `finds_nearest`, only each device's row with the nearest time to each value is needed;
    see `NearestRows` for `field`. The query then also has a column for each of the `keys`, the tags or attributes that
    a device must match. A probe that `is_exact` has at most one value, and replaces the query's own comparison.
    """

    target: str
    column: str
    symbol: str
    type: Type
    inputs: frozenset[str]
    is_awaited: bool = False
    finds_nearest: bool = False
    field: str = ""
    keys: tuple[str, ...] = ()
    is_exact: bool = False
