"""Imports a file without a server."""

from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from iotdb_cluster.cli.import_export.files.batch import ValueCounts
from iotdb_cluster.cli.import_export.files.column_input import column_inputs
from iotdb_cluster.cli.import_export.files.conflicts import explain_conflict
from iotdb_cluster.cli.import_export.files.inputs import expand_sources
from iotdb_cluster.cli.import_export.files.options import DataFileError, Options
from iotdb_cluster.cli.import_export.files.overwrites import OverwriteDetector
from iotdb_cluster.cli.import_export.files.plan import no_existing_series
from iotdb_cluster.cli.import_export.files.planned_input import ImportReporter, InputScan, PlannedInput
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.sql.names import display_path


@dataclass
class ImportedData:
    """What a server would receive: the points and the type of each series."""

    points: dict[str, dict[int, Any]] = field(default_factory=dict)
    types: dict[str, str] = field(default_factory=dict)
    counts: ValueCounts = field(default_factory=ValueCounts)
    reasons: list[str] = field(default_factory=list)
    inputs: list[PlannedInput] = field(default_factory=list, repr=False, compare=False)

    @property
    def warnings(self) -> list[str]:
        return [line for planned in self.inputs for line in planned.describe() if line.startswith("  warning: ")]

    @property
    def values(self) -> dict[str, list[Any]]:
        return {path: list(points.values()) for path, points in self.points.items()}


def load_files(paths: list[Path], options: Options) -> ImportedData:
    reporter = ImportReporter(print)
    inputs = column_inputs(expand_sources(map(str, paths), options.sheet), options, reporter, no_existing_series)
    loaded = ImportedData(inputs=inputs)
    with closing(OverwriteDetector(inputs, last_wins=options.last_wins)) as overwrites:
        overwrites.search(reporter)
        if overwrites.example is not None and not options.last_wins:
            raise DataFileError(explain_conflict(overwrites.example, overwrites.conflicts, options))
        for planned in inputs:
            for batch in planned.batches(InputScan()):
                overwrites.apply(planned, batch)
                loaded.counts += batch.counts
                loaded.reasons += [refusal.reason for refusal in batch.refused]
                for tablet in batch.tablets:
                    shape = tablet.shape
                    for name, kind, column in zip(shape.measurements, shape.client_types, tablet.columns, strict=True):
                        path = display_path(f"{tablet.device}.{name}")
                        assert loaded.types.setdefault(path, kind.name) == kind.name
                        is_string = kind in (ClientType.TEXT, ClientType.STRING)
                        for time, value in zip(tablet.times.tolist(), column.tolist(), strict=True):
                            if value is not None:
                                loaded.points.setdefault(path, {})[time] = value.decode() if is_string else value
    return loaded
