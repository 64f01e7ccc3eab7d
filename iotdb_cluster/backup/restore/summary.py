"""Collects what a restore has written, skipped and found expired, for its report."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import UNSET

from iotdb_cluster.backup.damage import MissingData, describe_missing
from iotdb_cluster.backup.restore.rows import RestoredCounts, TypedSeries
from iotdb_cluster.common.nodetool import ExpiredData, RestoreResult
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.meta import MetaState
from iotdb_cluster.tables.display import DisplayNames
from iotdb_cluster.tables.layout import REMAINDER, ROW_MARKER

LEFT_OUT_SHOWN_MAX = 20


class RestoreSummary:
    """The totals of one restore. `counts` are by the path of a database in the backup."""

    def __init__(self, backup: MetaState) -> None:
        self._backup = backup
        self.counts: dict[str, RestoredCounts] = {}
        self.series = 0
        self.resumed_points = 0
        self.left_out: set[TypedSeries] = set()
        self.warnings: list[str] = []

    def report(self, missing: Sequence[MissingData]) -> RestoreResult:
        """Return the result of the job. Takes long if many series were skipped."""
        names = DisplayNames(self._backup.tables.all_tables())
        skipped = _skipped_paths(self.left_out)
        return RestoreResult(
            ok=not missing,
            storage_groups=len(self.counts),
            series=self.series,
            points=sum(counts.points for counts in self.counts.values()),
            rows=sum(counts.rows for counts in self.counts.values()),
            resumed_points=self.resumed_points,
            equal=not missing,  # another difference has raised; skipped points are not part of the backup's content
            missing=describe_missing(self._backup, missing),
            expired=[
                ExpiredData(
                    name=names.of(path),
                    unit="rows" if is_table_path(path) else "points",
                    count=counts.expired,
                    total=counts.rows if is_table_path(path) else counts.points,
                )
                for path, counts in self.counts.items()
                if counts.expired
            ],
            left_out=[names.of(path) for path in skipped[:LEFT_OUT_SHOWN_MAX]],
            left_out_count=len(skipped),
            warnings=self.warnings or UNSET,
        )


def _skipped_paths(columns: set[TypedSeries]) -> list[str]:
    """Return the sorted paths of the series that a restore skipped, for its report.

    If all rows of a table's device were skipped, the device is listed instead of its series.
    """
    devices = {device for device, name, _ in columns if name == ROW_MARKER and is_table_path(device)}
    series = {
        f"{device}.{name}"
        for device, name, _ in columns
        if device not in devices and not (name == REMAINDER and is_table_path(device))
    }
    return sorted(devices | series)
