"""Finds the fields of ordinary lines that certainly cannot be stored, so that the others can take the fast path.

A mistake usually affects every message of a fleet. Whatever is not decided here is left to the general path, which
reaches the same result at several times the cost. This module loads Arrow.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from iotdb_cluster.common.errors import CallerError, CreationDenied
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.coordinator.lines.request import LineRequest
from iotdb_cluster.tables.catalog import Category, Table
from iotdb_cluster.tables.line_protocol.field_types import value_conflict
from iotdb_cluster.tables.line_protocol.fitting import column_denial
from iotdb_cluster.tables.line_protocol.lines import LineKey
from iotdb_cluster.tables.line_protocol.parser import LineTimeRules
from iotdb_cluster.tables.line_protocol.targets import LineTarget
from iotdb_cluster.tables.mqtt.kept_lines import TYPES
from iotdb_cluster.tables.mqtt.plain_lines import PlainLine
from iotdb_cluster.tables.mqtt.repairs import is_repairable


class WithheldFields(NamedTuple):
    """Fields of a line that have to wait for a repair, and the reason."""

    line: PlainLine
    fields: list[str]
    error: CallerError


def withheld_fields(request: LineRequest, lines: Sequence[PlainLine], clock: LineTimeRules) -> list[WithheldFields]:
    """Return the fields that lack a grant, do not fit their column, or need one that the sender may not create."""
    withheld = []
    targets: dict[str, tuple[LineTarget, Table | None]] = {}
    for line in lines:
        try:
            if line.measurement not in targets:
                targets[line.measurement] = request.find(line.measurement)
            target, table = targets[line.measurement]
            part = _check(line, target, table, request.catalog.creation_error(target), clock)
        except CallerError as error:
            part = WithheldFields(line, list(line.values), error.with_traceback(None))
        if part is not None and is_repairable(part.error):
            withheld.append(part)
    return withheld


def _check(
    line: PlainLine, target: LineTarget, table: Table | None, cannot_add: CallerError | None, clock: LineTimeRules
) -> WithheldFields | None:
    """Return the fields of a line that certainly have to wait. Raises CallerError if it lacks a grant."""
    new_names = [name for name in (*line.labels, *line.values) if table is None or _is_new(name, table)]
    known_spellings = () if table is None else table.spellings
    tags = {}
    for name, value in line.labels.items():
        column = target.renamed_labels.get(name) or target.columns.get(name.lower())
        if name in new_names:
            tags[name.lower()] = value.encode()
        elif column is not None and (name == column.spelling or name in target.renamed_labels):
            tags[column.name] = value.encode()
        elif column is not None and column.spelling is None and name == column.name and name not in known_spellings:
            tags[name] = value.encode()  # no line has been stored in this column yet
    if len(tags) < len(line.labels):  # a name is in another case, or two stand for one tag
        return None
    target.sender.require_device(target.scope, target.columns, tags)

    time = line.row([], clock).time
    latest_ms = target.sender.latest_ms
    if time < target.oldest or (latest_ms is not None and time > from_ms(latest_ms, target.precision)):
        return None

    errors = {} if table is None else _type_conflicts(line, table, target)
    if cannot_add is not None and new_names:
        first = new_names[0]
        if table is not None and isinstance(cannot_add, CreationDenied):
            category = Category.TAG if first in line.labels else Category.FIELD
            cannot_add = column_denial(first.lower(), TYPES[type(line.values.get(first, ""))], category, cannot_add)
        errors = dict.fromkeys(line.values if first in line.labels else new_names, cannot_add) | errors
    fields = [name for name in line.values if name in errors]
    return WithheldFields(line, fields, errors[fields[0]]) if fields else None


def _type_conflicts(line: PlainLine, table: Table, target: LineTarget) -> dict[str, CallerError]:
    """Return the errors of the values that the only column of their field rejects."""
    errors = {}
    for name, value in line.values.items():
        columns = table.by_spelling.get(name, ())
        if len(columns) == 1 and columns[0].category is Category.FIELD:
            key = LineKey(name, Category.FIELD, TYPES[type(value)])
            if (error := value_conflict(target, columns[0], key, value)) is not None:
                errors[name] = error
    return errors


def _is_new(name: str, table: Table) -> bool:
    return name.lower() not in table.by_written_name and table.spellings.isdisjoint((name, name.lower()))
