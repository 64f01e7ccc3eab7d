"""Warns about comparing the day of the week with a number that it never has."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence

from sqlglot import exp

from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.table_sql.bind.warnings.notes import WarningNotes
from iotdb_cluster.table_sql.expressions.values import SqlValue
from iotdb_cluster.table_sql.expressions.variables import assume
from iotdb_cluster.table_sql.parse.parser import Conversion

SUNDAYS = {"dow": 0, "isodow": 7}  # by PostgreSQL's names of the fields
_NUMBERINGS = {0: "0 (Sunday) to 6 (Saturday)", 7: "1 (Monday) to 7 (Sunday)"}
_NUMBER = re.compile(r"-?[0-9]+(?:\.[0-9]+)?")


def check_weekdays(
    notes: WarningNotes, node: exp.Expr, value: SqlValue, translate: Callable[[exp.Expr], SqlValue]
) -> None:
    """Inspect an expression after its operands: note it if it is a day of the week, and check it if it compares one."""
    weekdays = notes.weekday_nodes
    if isinstance(node, exp.Paren | Conversion) and id(node.this) in weekdays:
        _, sunday = weekdays[id(node.this)]
        notes.sundays[value.sql] = sunday
        weekdays[id(node)] = node, sunday
    elif isinstance(node, exp.Column | exp.Extract | exp.Anonymous) and value.sql in notes.sundays:
        weekdays[id(node)] = node, notes.sundays[value.sql]

    operands = _compared_operands(node)
    for sunday in {weekdays[id(operand)][1] for operand in operands if id(operand) in weekdays}:
        if assume(_has_impossible_day, sunday, *(translate(literal).known for literal in _literals(operands))):
            notes.add(
                WarningText(
                    "The day of the week is compared with a value that it never has: here it is "
                    f"{_NUMBERINGS[sunday]}. On both ports, extract(isodow FROM time) IN (6, 7) is the weekend."
                )
            )


def _compared_operands(node: exp.Expr) -> Sequence[exp.Expr]:
    if isinstance(node, exp.Case) and node.this is not None:
        return [node.this, *(branch.this for branch in node.args["ifs"])]
    return list(node.iter_expressions()) if isinstance(node, exp.Predicate) else ()


def _literals(nodes: Sequence[exp.Expr]) -> Iterator[exp.Expr]:
    """Yield the literals and parameters among some operands, including those in casts and arrays."""
    for node in nodes:
        if isinstance(node, exp.Literal):
            yield node
        elif isinstance(node, exp.Array):
            yield from _literals(node.expressions)
        elif isinstance(node, exp.Paren | Conversion | exp.Any | exp.All):
            yield from _literals([node.this])


def _has_impossible_day(sunday: int, *constants: object) -> bool:
    """Search the text of each constant, because a quoted number or array has no type yet."""
    first = min(sunday, 1)
    return any(not first <= float(number) <= first + 6 for each in constants for number in _NUMBER.findall(str(each)))
