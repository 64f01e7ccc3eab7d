"""The model of the sources. All have the same fields, and all strings come from one pool, so any join can match."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import datetime
from enum import Enum, auto
from functools import cache
from math import isnan
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

from tests.installation.times import HOUR

type Row = dict[str, Any]
type Key = tuple[Any, ...]  # the time, which is 0 in an undated table, and the tags

FIELDS = {"x": "DOUBLE", "n": "INT32", "note": "STRING"}
ATTRIBUTE = "model"
NAN = float("nan")


class Kind(Enum):
    MEASURED = auto()
    TREE = auto()
    VIEW = auto()
    DATED = auto()
    UNDATED = auto()


class Windows(NamedTuple):
    """Windows of some `hours` in UTC, or the days of a `zone`."""

    hours: int
    zone: str = ""

    def sql(self, time: str) -> str:
        return f"date_trunc('day', {time}, '{self.zone}')" if self.zone else f"date_bin({self.hours}h, {time})"

    def start(self, time: int) -> int:
        return _midnight(self.zone, time) if self.zone else time - time % (self.hours * HOUR)

    def first_start_from(self, time: int) -> int:
        start = self.start(time)
        return time if start == time else self.start(start + self.hours * HOUR * 3 // 2)


@cache
def _midnight(zone: str, time: int) -> int:
    day = datetime.fromtimestamp(time // 1000, ZoneInfo(zone)).replace(hour=0, minute=0, second=0, fold=0)
    return int(day.timestamp()) * 1000


def is_nan(value: object) -> bool:
    return isinstance(value, float) and isnan(value)


def literal(value: object) -> str:
    return "NULL" if value is None else "'NaN'" if is_nan(value) else repr(value)


@dataclass
class Table:
    """A source, under its first name. It keeps its expired rows, because no unfrozen window can depend on them."""

    id: str
    kind: Kind
    tags: tuple[str, ...]
    windows: Windows | None = None  # of a view
    rows: dict[Key, Row] = field(default_factory=dict)
    devices: dict[Key, str | None] = field(default_factory=dict)  # the attribute, by tags
    ttl_ms: int = 0
    is_wide: bool = False

    @property
    def is_reference(self) -> bool:
        return self.kind in (Kind.DATED, Kind.UNDATED)

    @property
    def noun(self) -> str:
        return {Kind.VIEW: "MATERIALIZED VIEW", Kind.TREE: "VIEW"}.get(self.kind, "TABLE")

    @property
    def attributes(self) -> tuple[str, ...]:
        return (ATTRIBUTE,) if self.kind is Kind.MEASURED else ()

    @property
    def strings(self) -> tuple[str, ...]:
        return *self.tags, *self.attributes, "note"

    @property
    def key_columns(self) -> tuple[str, ...]:
        return self.tags if self.kind is Kind.UNDATED else ("time", *self.tags)

    def key_of(self, row: Row) -> Key:
        return row["time"], *(row[tag] for tag in self.tags)

    def copy(self) -> Table:
        return Table(self.id, self.kind, self.tags, self.windows, dict(self.rows), dict(self.devices), self.ttl_ms)

    def write(self, row: Row) -> None:
        """Merge a row, in which a null keeps the stored value."""
        key = self.key_of(row)
        values = {name: row[name] for name in FIELDS if row.get(name) is not None}
        self.rows[key] = self.rows.get(key, dict.fromkeys(FIELDS)) | values
        if row.get(ATTRIBUTE) is not None or key[1:] not in self.devices:
            self.devices[key[1:]] = row.get(ATTRIBUTE)

    def select(self) -> list[Row]:
        """Return the rows with all columns, in the order of time."""
        return [
            dict(zip(("time", *self.tags), key, strict=True)) | values | {ATTRIBUTE: self.devices.get(key[1:])}
            for key, values in sorted(self.rows.items(), key=lambda item: item[0][0])
        ]

    def versions(self) -> list[Row]:
        """Return the rows as the right side of ASOF JOIN sees them: a fact lasts until its next value or NaN."""
        rows = self.select()
        latest: dict[Key, Row] = {}
        for row in rows if self.kind is Kind.DATED else ():
            facts = latest.setdefault(self.key_of(row)[1:], {})
            facts |= {name: None if is_nan(row[name]) else row[name] for name in FIELDS if row[name] is not None}
            row.update(facts)
        return rows


type Tables = dict[str, Table]


def empty_sources() -> Tables:
    shapes = (
        ("scada", Kind.MEASURED, "farm turbine"),
        ("grid", Kind.TREE, "farm turbine"),
        ("sun", Kind.MEASURED, "farm"),
        ("market", Kind.MEASURED, ""),
        ("terms", Kind.DATED, "farm turbine"),
        ("owners", Kind.DATED, "turbine"),
        ("taxes", Kind.DATED, ""),
        ("units", Kind.UNDATED, "turbine"),
        ("curves", Kind.UNDATED, "farm part"),
    )
    return {name: Table(name, kind, tuple(tags.split())) for name, kind, tags in shapes}
