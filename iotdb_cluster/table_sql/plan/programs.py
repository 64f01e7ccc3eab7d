"""The plan by which a query of one table runs as a program; see docs/design/programs.md."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.table_sql.plan.operators import PhysicalOperator
from iotdb_cluster.tables.catalog import TableColumn

DEVICE_GROUP = "device_group"  # the input column that numbers the combinations of `grouping_labels`


class ProgramInput(NamedTuple):
    """The columns that a program reads, by their names in the plan, and the rows that it needs; see `Program`.

    `fields` has the positions of each field's `series`, and `grouping_labels` the names of some `labels`. `tested` are
    the tags and attributes that the program's `device_tests` read.
    """

    time: str
    fields: Mapping[str, tuple[TableColumn, Sequence[int]]]
    series: Sequence[SeriesKey]
    labels: Mapping[str, TableColumn]
    grouping_labels: tuple[str, ...]
    tested: Sequence[TableColumn]
    end_rows: int
    is_latest: bool


class TableProgram(NamedTuple):
    """Operators that run over the rows of a query's only scan, before any other work is pushed into it.

    `device_tests` has the SQL of the conditions on tags and attributes that are not `choices`.
    `bounds` has the range that the filters imply for some of the input's series, by their positions.
    """

    input: ProgramInput
    low: int
    high: int
    choices: Mapping[str, frozenset[str]]
    bounds: Mapping[int, tuple[float, float]]
    operators: Sequence[PhysicalOperator]
    results: Sequence[str]
    device_tests: tuple[str, ...] = ()
