"""Describes what a rename, or the reuse of a name, means for the writers that still use the old name."""

from __future__ import annotations

from iotdb_cluster.meta import MetaState
from iotdb_cluster.tables import changes
from iotdb_cluster.tables.catalog import Category, Table

RULES_SHOWN_MAX = 5


def writer_warning(state: MetaState, before: Table, change: changes.RenameTable | changes.RenameColumn) -> str:
    """Return the warning for a rename that has been applied to a table, or "" if no writer of it is known."""
    if not (writers := _writers(state, before)):
        return ""
    subject = f"Warning: '{before.full_name}' is written by {writers}."
    others = "the MQTT messages of others are kept for REPLAY MQTT MESSAGES, and their other writes fail"
    if isinstance(change, changes.RenameTable):
        advice = "Point the rules, senders and grants to the new name."
        return f"{subject} A sender that may create the table creates it again; {others}. {advice}"

    column = before.by_name.get(change.column)
    if column is None or column.category is Category.TIME:
        return ""
    if column.category is Category.FIELD:
        return f"{subject} A sender that may add columns adds '{column.name}' again; {others}."
    return f"{subject} Writes with '{column.name}' now go to '{change.new_name}'; queries must use the new name."


def displaced_label_warning(before: Table, after: Table) -> str:
    """Return a warning if a column has just taken a name under which writes reached a renamed label, or else ""."""
    for column in after.columns:
        label = before.by_written_name.get(column.name) or before.renamed_labels.get(column.name)
        if label is not None and column.name not in before.by_name and label.id != column.id:
            text = f"Warning: '{column.name}' no longer stands for '{label.name}' in writes to '{after.full_name}'."
            harm = f" Their rows would belong to other devices, with a null '{label.name}'."
            return f"{text} Update the writers that still use it.{harm if label.category is Category.TAG else ''}"
    return ""


def _writers(state: MetaState, table: Table) -> str:
    rules = [
        rule.name for rule in state.mqtt_rules.all() if (rule.database, rule.table) == (table.database, table.name)
    ]
    writers = [f"the MQTT rule '{name}'" for name in rules[:RULES_SHOWN_MAX]]
    if len(rules) > RULES_SHOWN_MAX:
        writers.append("further rules")
    if table.line_source is not None or table.spelling is not None:
        writers.append("line protocol")
    return " and ".join(writers)
