"""Describes the corrections that are half done, for `iotdb doctor` and for backups."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.findings import Finding
from iotdb_cluster.common.sql_names import sql_name
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.coordinator.views.health import time_text
from iotdb_cluster.data.correction_entries import PartialCorrection
from iotdb_cluster.data.corrections import partial_corrections
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.meta import MetaState
from iotdb_cluster.tables.catalog import Table


def corrections_of(data: DataGroup) -> list[PartialCorrection]:
    """Return the half-done corrections of the tables whose schema slots are in a group."""
    return [item for number, schema in data.schemas().items() for item in partial_corrections(number, schema)]


def correction_findings(node: NodeContext) -> Iterator[Finding]:
    """Yield findings for each half-done correction whose schema slot this node leads."""
    groups = [group for group in node.driver.groups.values() if group.id and group.leads]
    corrections = [item for group in groups for item in corrections_of(node.machines[group.id].data)]
    for table, correction in _with_tables(node.meta.state, corrections):
        text = _describe(node.meta.state, table, correction)
        forget = f"ALTER TABLE {table.sql_name} FORGET CORRECTIONS"
        if correction.is_running:
            yield Finding.advice(
                f"still changing rows: {text}", "wait for it; if it does not end, this node's log says why"
            )
        elif correction.is_restored:
            yield Finding.problem(f"partly restored: {text}", f"check and correct the rows, then run {forget}")
        else:
            yield Finding.problem(
                f"interrupted: {text}", f"run it again to change only those rows, or leave them with {forget}"
            )


def backup_warnings(backup: MetaState, corrections: Iterable[PartialCorrection]) -> list[WarningText]:
    """Return a warning for each of a backup's half-done corrections."""
    return [
        WarningText(f"the backup may have only some of the changes of {_describe(backup, table, correction)}")
        for table, correction in _with_tables(backup, corrections)
    ]


def _with_tables(
    state: MetaState, corrections: Iterable[PartialCorrection]
) -> Iterator[tuple[Table, PartialCorrection]]:
    """Pair each correction with its table, omitting those of dropped tables."""
    for correction in corrections:
        if (database := state.database(correction.database_id)) is not None:
            yield from ((table, correction) for table in state.tables.stored_at(database.path))


def _describe(state: MetaState, table: Table, correction: PartialCorrection) -> str:
    text = f"{'DELETE FROM' if correction.source.deletes else 'UPDATE'} {table.sql_name} {correction.source.text}"
    if correction.remaining_from is None or table.is_undated:
        return text
    first = time_text(correction.remaining_from, state.settings["timestamp_precision"])
    return f"{text}; the rows with {sql_name(table.time.name)} >= {first} remain"
