"""Draws expressions of one field from the grammar of the generated query tests."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC
from random import Random
from typing import Any, NamedTuple

from tests.installation.model import DOORS, TEMPS, Row
from tests.table_sql.typed_expressions import Operand, Operation, literal, rules_of
from tests.table_sql.typed_model import Refused, Session, Unspecified

SESSION = Session(UTC, 1_000)
NUMBERS = (0, 1, 2, 3, 7, 100, 500, 900, None)
WORDS = (*DOORS, "", "a", "%e%", "it's", None)
CONSTANTS = {"BOOLEAN": (True, False, None), "INT32": NUMBERS, "INT64": NUMBERS, "STRING": WORDS, "TEXT": WORDS}
DEPTH_MAX = 2
SAMPLE_VALUES = 50  # that show whether an expression is constant


class Field(NamedTuple):
    name: str
    types: tuple[str, ...]  # to which it is cast, so that widening it changes no result
    values: tuple[Any, ...]  # all that it can have


FIELDS = (
    Field("temp", ("INT32", "INT64"), (None, *range(-len(TEMPS), len(TEMPS)))),
    Field("door", ("STRING", "TEXT"), (None, *DOORS)),
)


class Expression(NamedTuple):
    sql: str
    value: Callable[[Row], Any]


def _draw_tree(rng: Random, kind: str, depth: int, field: Field, constants: dict[str, Any]) -> Operand | Operation:
    if not depth:
        if kind in field.types and rng.random() < 0.6:
            return Operand(kind, field.name)
        name = f"constant{len(constants)}"
        constants[name] = rng.choice(CONSTANTS[kind])
        return Operand(kind, name)
    usable = (
        [rule for rule in rules if CONSTANTS.keys() >= set(rule.operands)]
        for template, rules in rules_of(SESSION)[kind].items()
        if "SELECT" not in template  # a view can have no subquery
    )
    rule = rng.choice(rng.choice(list(filter(None, usable))))
    operands = [_draw_tree(rng, operand, rng.randrange(depth), field, constants) for operand in rule.operands]
    return Operation(kind, rule, operands)


def _try_expression(rng: Random, kind: str, field: Field) -> Expression | None:
    constants: dict[str, Any] = {}
    tree = _draw_tree(rng, kind, DEPTH_MAX, field, constants)

    def spell(operand: Operand) -> str:
        if operand.column == field.name:
            return f"CAST({{{field.name}}} AS {operand.type})"
        return literal(operand.type, constants[operand.column], SESSION)

    def evaluate(values: tuple[Any, ...]) -> dict[Any, Any]:
        return {value: tree.evaluate(constants | {field.name: value}).value for value in values}

    try:
        sample = field.values[:: 1 + len(field.values) // SAMPLE_VALUES]
        if len(set(evaluate(sample).values())) == 1:
            return None
        results = evaluate(field.values)
    except Refused, Unspecified:
        return None
    return Expression(tree.sql(spell), lambda row: results[getattr(row, field.name)])


def draw_expression(rng: Random, kind: str) -> Expression:
    """Return an expression of a type that is not constant, and that fails for no value of its field."""
    field = rng.choice(FIELDS)
    while (expression := _try_expression(rng, kind, field)) is None:
        continue
    return expression
