"""Plans files of rows and columns (CSV, JSON, Parquet, workbooks) as inputs for the tree or a table."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import cast

from iotdb_cluster.cli.import_export.files.ahead import ahead
from iotdb_cluster.cli.import_export.files.batch import Batch
from iotdb_cluster.cli.import_export.files.conflicts import likely_cause
from iotdb_cluster.cli.import_export.files.convert import PartBatch, converted
from iotdb_cluster.cli.import_export.files.describe import describe
from iotdb_cluster.cli.import_export.files.options import NoRecords, Options, Unclear
from iotdb_cluster.cli.import_export.files.plan import (
    Known,
    Plan,
    agreed,
    check_rounding,
    check_units,
    overlapping_in_tree,
)
from iotdb_cluster.cli.import_export.files.planned_input import Cell, Input, Scan, Screen
from iotdb_cluster.cli.import_export.files.planning import plan_of
from iotdb_cluster.cli.import_export.files.sources import Source
from iotdb_cluster.cli.import_export.files.table_plan import ColumnNames, Columns, agreed_in_table, overlapping_in_table
from iotdb_cluster.cli.import_export.files.tables import Part


def column_inputs(
    sources: Sequence[Source], options: Options, screen: Screen, known: Known, existing: Columns | None = None
) -> list[Input]:
    """Plan all files of an import together. `existing` holds the target table's columns, or None for the tree."""
    names = ColumnNames()
    plans = _plans(sources, options, screen, existing, names)
    if names.has_changed:
        plans = _plans([plan.source for plan in plans], options, screen, existing, names)
    if not plans:
        raise NoRecords("No records!")
    plans = agreed(plans) if existing is None else agreed_in_table(plans, existing)
    check_rounding(plans, known)
    check_units(plans, known)
    overlapping = overlapping_in_tree(plans, known) if existing is None else overlapping_in_table(plans)
    return [_ColumnInput(plan, known, may_overwrite=number in overlapping) for number, plan in enumerate(plans)]


def _plans(
    sources: Sequence[Source], options: Options, screen: Screen, existing: Columns | None, names: ColumnNames
) -> list[Plan]:
    plans = []
    for source in sources:
        try:
            with screen.reading(source, "analysing") as progress:
                plans.append(plan_of(source, options, progress, existing, names))
        except Unclear as error:
            if len(sources) == 1:
                raise
            if isinstance(error, NoRecords):
                screen.say(f"{source.title}: skipped: {error}")
                continue
            hint = " (--sheet NAME imports one sheet only)" if source.sheet else ""
            raise Unclear(f"{source.title}: {error}{hint}") from None
    return plans


class _ColumnInput(Input):
    def __init__(self, plan: Plan, known: Known, *, may_overwrite: bool) -> None:
        self._plan, self._known = plan, known
        self.source, self.header, self.is_plain = plan.source, plan.layout.head, plan.is_plain
        self.device_rows = plan.rows * len({target.device for target in plan.targets})
        self.may_overwrite = may_overwrite

    def batches(self, scan: Scan) -> Iterator[Batch]:
        parts = (numbered for numbered in enumerate(self._plan.parts(scan.progress)) if scan.includes(numbered[0]))
        return (batch for _, batch in ahead(parts, self._convert))

    def _convert(self, numbered: tuple[int, Part]) -> Batch:
        batch = converted(self._plan, numbered[1], self._known)
        batch.position, batch.convert_again = numbered[0], lambda: self._convert(numbered)
        return batch

    def describe(self) -> list[str]:
        return describe(self._plan, self._known)

    def conflict_cause(self, first: Cell, second: Cell) -> str:
        return likely_cause(self._plan, *((cast(PartBatch, cell.batch).cells, cell.row) for cell in (first, second)))
