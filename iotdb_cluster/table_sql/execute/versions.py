"""Checks that the dated tables which a plan joins by hash have few versions of each key."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
import pyarrow as pa

from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.table_sql.execute.inputs import DeclinedScansError, OpenInput
from iotdb_cluster.tables.scans.interface import label_groups

HASHED_VERSIONS_MAX = tunable(48, tests=(2,))  # of one key; with more, sorting the other side is cheaper
SMALL_JOIN_PAIRS_MAX = tunable(2_000_000, tests=(20,))  # comparing these is cheaper than reading the inputs again
READ_AHEAD_FACTOR = 8  # for such a table, because only a complete one can be checked


def check_versions(inputs: Mapping[str, OpenInput]) -> None:
    """Raise DeclinedScansError if scans do not have the few versions that their plans expect."""
    hashed = {name: opened for name, opened in inputs.items() if opened.plan.expects_few_versions}
    if not hashed:
        return
    versions_max = HASHED_VERSIONS_MAX
    if len(inputs) == 2 and all(opened.is_complete for opened in inputs.values()):
        rows = max(opened.rows for opened in inputs.values())
        versions_max = max(versions_max, SMALL_JOIN_PAIRS_MAX // max(rows, 1))
    if declined := [name for name, each in hashed.items() if not each.is_complete or _has_more(each, versions_max)]:
        raise DeclinedScansError(frozenset(declined))


def _has_more(opened: OpenInput, versions_max: int) -> bool:
    rows = pa.Table.from_batches(opened.ahead, opened.schema)
    if rows.num_rows <= versions_max:
        return False
    tags = (rows[name].cast(pa.large_string()).combine_chunks() for name in opened.plan.tags)
    return bool(np.bincount(label_groups(tags, rows.num_rows)).max() > versions_max)
