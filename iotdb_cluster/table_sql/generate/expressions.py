"""Writes expressions in DuckDB's SQL. Strings are written in hexadecimal, so no user's text reaches its parser."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from decimal import Decimal
from typing import Any

from iotdb_cluster.common.limits import MIB
from iotdb_cluster.table_sql.errors import too_complex
from iotdb_cluster.table_sql.expressions.picks import Ranking, RowPick
from iotdb_cluster.table_sql.expressions.temporal.zone_calls import ZoneFunction
from iotdb_cluster.table_sql.expressions.tree import (
    HOLE,
    LITERAL_SIZE,
    RESERVES_VECTOR,
    VARIABLE,
    BulkText,
    EngineFunction,
    Leaf,
    Literal,
    Sql,
)
from iotdb_cluster.table_sql.expressions.variables import Late, derive

BULK_CHARS_MAX = 20 * MIB  # of all `BulkText` in a query, in hexadecimal


class ExpressionWriter:
    """Writes the expressions of one query, which must not have subqueries.

    `vector_count` counts the written calls that keep a vector outside DuckDB's memory limit, and `string_chars` the
    characters of long literals. A writer pins the variables among the literals, unless it `defers` them: it then writes
    placeholders, and the whole query must pass through `finish`.
    """

    def __init__(self, *, defers: bool = False) -> None:
        self._defers = defers
        self._literals: list[Late[str]] = []
        self.vector_count = 0
        self.string_chars = 0
        self.bulk_chars = 0
        self.regions: set[str] = set()  # the time zones on whose rules the expressions depend

    def expression(self, sql: Sql) -> str:
        return self._text(sql)

    def finish(self, query: str) -> Late[str]:
        """Return a query in which each execution's literals fill the placeholders."""
        if not self._literals:
            return query
        pieces = query.split(HOLE)
        return derive(_fill, pieces, *(self._literals[int(number)] for number in pieces[1::2]))

    def select_with_picks(self, leading: Sequence[str], columns: Mapping[str, Sql | RowPick], clauses: str) -> str:
        """Build a SELECT of the `leading` items and the named `columns`, followed by `clauses`.

        Picks with the same ranking share one aggregate, so they take the same row in a tie.
        """
        items = list(leading)
        shared: dict[Ranking, dict[str, Sql]] = {}
        extracted: list[str] = []
        for name, column in columns.items():
            if isinstance(column, Sql):
                items.append(f"{self.expression(column)} AS {name}")
            else:
                shared.setdefault(column.ranking, {})[name] = column.value
        for ranking, values in shared.items():
            name = next(iter(values))
            if len(values) > 1:
                name += "_row"
                extracted += [f"struct_extract_at({name}, {index}) AS {part}" for index, part in enumerate(values, 1)]
            items.append(f"{self.expression(ranking.sql(list(values.values())))} AS {name}")
        sql = f"SELECT {', '.join(items) or 'count(*)'} {clauses}"
        return f"SELECT *, {', '.join(extracted)} FROM ({sql})" if extracted else sql

    def _text(self, sql: Sql) -> str:
        if isinstance(sql, Leaf):
            return sql.name or self._leaf(sql)
        pieces = [""] * (2 * len(sql.operands) + 1)
        pieces[::2] = sql.template.split(HOLE)
        pieces[1::2] = map(self._text, sql.operands)
        return "".join(pieces)

    def _placeholder(self, literal: Late[str]) -> str:
        self._literals.append(literal)
        return f"{HOLE}{len(self._literals) - 1}{HOLE}"

    def _leaf(self, leaf: Leaf) -> str:
        if isinstance(leaf, Literal):
            self.string_chars += leaf.size - LITERAL_SIZE
            if not (self._defers and leaf.traits & VARIABLE):
                return _literal_text(leaf.value, leaf.sql_type)
            return self._placeholder(derive(_literal_text, leaf.source, leaf.sql_type))
        if isinstance(leaf, BulkText):
            text = _literal_text(leaf.content, "VARCHAR")
            self.bulk_chars += len(text)
            if self.bulk_chars > BULK_CHARS_MAX:
                raise too_complex()
            return self._placeholder(text) if self._defers else text
        if not isinstance(leaf, EngineFunction):
            raise TypeError(f"{leaf!r} can only be written as part of a plan")
        self.vector_count += bool(leaf.traits & RESERVES_VECTOR)
        if isinstance(leaf, ZoneFunction):
            self.regions |= leaf.regions
        return leaf.function


def expression_sql(sql: Sql) -> Late[str]:
    """Return the text of an expression without subqueries."""
    writer = ExpressionWriter(defers=True)
    return writer.finish(writer.expression(sql))


def _fill(pieces: list[str], *literals: str) -> str:
    filled = pieces.copy()
    filled[1::2] = literals
    return "".join(filled)


def _literal_text(value: Any, sql_type: str) -> str:
    if isinstance(value, str):
        return f"decode(unhex('{value.encode(errors='replace').hex().upper()}'))"
    if isinstance(value, bytes):
        return f"unhex('{value.hex().upper()}')"
    return f"CAST('{value:f}' AS {sql_type})" if isinstance(value, Decimal) else f"CAST('{value}' AS {sql_type})"
