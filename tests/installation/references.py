"""Two linked reference tables that only the operator writes: the undated `cold.makes`, and the dated `cold.tariffs`.

The model follows docs/reference-tables.md:

* An undated table has one row per key. A null in a write keeps the stored value.
* The rows never expire, whatever TTL their database has, at the edge or at the center.
* SELECT returns the stored rows. On the right side of ASOF JOIN, each field applies from its row until its next value.
* Nothing applies before a key's first row, and NaN ends a number.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from tests.installation.model import Row
from tests.installation.queries import Result

NAN = -1.0  # stands for NaN, which would not equal itself
COLUMNS = {
    "makes": "unit TAG, maker STRING, price DOUBLE",
    "tariffs": "since TIME, unit TAG, maker STRING, price DOUBLE",
}
FIELDS = "maker, CASE WHEN isnan(price) THEN -1.0 ELSE price END AS price"
JOINED = (
    "SELECT r.time, r.{unit}, m.maker AS built_by, t.maker AS served_by, t.price FROM {table} r "
    "LEFT JOIN {database}.makes m ON r.{unit} = m.unit "
    "ASOF LEFT JOIN {database}.tariffs t ON r.{unit} = t.unit AND r.time >= t.since WHERE r.time >= {low}"
)
type Key = tuple[Any, ...]  # the unit, after the time if the table is dated
type Facts = tuple[str | None, float | None]
NO_FACTS: Facts = None, None


def overlaid(earlier: Facts, later: Facts) -> Facts:
    return tuple(old if new is None else new for old, new in zip(earlier, later, strict=True))


@dataclass
class References:
    """The stored rows of both tables, by their names. A table that does not exist is missing."""

    tables: dict[str, dict[Key, Facts]] = field(default_factory=dict)

    def stored(self, name: str) -> Result:
        return [(*key, *facts) for key, facts in self.tables[name].items()]

    def joined(self, rows: Iterable[Row], low: int) -> Result:
        """Return the result of `JOINED`."""
        return [
            (row.time, row.unit, self.tables["makes"].get((row.unit,), NO_FACTS)[0], *self._tariff(row))
            for row in rows
            if row.time >= low
        ]

    def _tariff(self, row: Row) -> Facts:
        facts = NO_FACTS
        for (since, unit), version in sorted(self.tables["tariffs"].items(), key=lambda item: item[0]):
            if unit == row.unit and since <= row.time:
                facts = overlaid(facts, version)
        return facts[0], None if facts[1] == NAN else facts[1]


def key_columns(name: str) -> str:
    return "unit" if name == "makes" else "since, unit"


def values_list(rows: Mapping[Key, Facts]) -> str:
    def literal(cell: object) -> str:
        return "NULL" if cell is None else "'NaN'" if cell == NAN else repr(cell)

    return ", ".join(f"({', '.join(map(literal, (*key, *facts)))})" for key, facts in rows.items())
