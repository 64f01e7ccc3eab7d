"""Random scripts for a fleet: hundreds of devices of a few models, written by insertRecords, and queries over all."""

from __future__ import annotations

import struct
from dataclasses import dataclass, field
from typing import Any

from tests.query import tree_model as tree
from tests.query.model import Series
from tests.query.tree_model import Item, Query
from tests.query.tree_scripts import KINDS, QueryCase, TreeScript

COMMON = ["s0", "s2"]  # every model has these
SITES = 4
LONG_HISTORY_ROWS = 5_000
CELL_FORMATS = {"BOOLEAN": (0, "?"), "INT32": (1, "i"), "INT64": (2, "q"), "FLOAT": (3, "f"), "DOUBLE": (4, "d")}
TEXT_TYPE = 5


@dataclass
class Records:
    """The arguments of one insertRecords request."""

    devices: list[str] = field(default_factory=list)
    measurements: list[list[str]] = field(default_factory=list)
    values: list[bytes] = field(default_factory=list)
    times: list[int] = field(default_factory=list)


def packed(kind: str, cell: Any) -> bytes:
    if kind == "TEXT":
        return struct.pack(">bi", TEXT_TYPE, len(cell.encode())) + cell.encode()
    code, form = CELL_FORMATS[kind]
    return struct.pack(f">b{form}", code, cell)


class FleetScript(TreeScript):
    """A `TreeScript` whose inserts create the series. A few devices differ from their model."""

    def __init__(self, seed: int, unit: str = "ms", devices: int | None = None) -> None:
        super().__init__(seed, unit, "fleet")
        others = sorted(set(KINDS) - set(COMMON))
        models = [COMMON + self.random.sample(others, self.random.randint(0, 4)) for _ in range(5)]
        self.models = {}
        for number in range(devices or self.random.randint(40, 300)):
            site = number % SITES  # only the last site has devices at two depths
            line = f".l{number % 3}" if site == SITES - 1 and number % 3 else ""
            self.models[f"{self.group}.g{site}{line}.d{number}"] = self.random.choice(models)
        self.started = False

    # --- changes ------------------------------------------------------------------------------------------------------

    def begin(self) -> list[str]:
        statements = [f"CREATE DATABASE {self.group}"]
        for device in self.random.sample(sorted(self.models), 6):
            name, tag = self.random.choice(sorted(KINDS)), self.random.choice("xy")
            path = f"{device}.{name}"
            self.tree.series[path], self.tree.tags[path] = Series(path, KINDS[name], None), tag
            statements.append(f"CREATE TIMESERIES {path} {KINDS[name]} ENCODING=PLAIN TAGS(k={tag})")
        return statements

    def change(self) -> list[Any]:
        """Return a few ticks with jitter, missing cells, late and repeated rows, and then perhaps deletes."""
        changes: list[Any] = []
        for _ in range(self.random.randint(1, 3)):
            records, tick = Records(), self.random_time()
            devices = self.random.sample(sorted(self.models), len(self.models))
            if self.started:
                devices = devices[: self.random.randint(1, len(devices))] + self.random.choices(devices, k=10)
            for device in devices:
                names = self.models[device]
                if self.started:
                    names = [name for name in names if self.chance(0.85)] or names[:1]
                self.add_row(
                    records, device, self.random_time() if self.chance(0.1) else tick + self.random.randint(0, 2), names
                )
            self.started = True
            changes.append(records)
        if self.chance(0.1):
            records, device = Records(), self.random.choice(sorted(self.models))
            for time in range(LONG_HISTORY_ROWS):
                self.add_row(records, device, time, self.models[device])
            changes.append(records)
        return changes + self.deletes()

    def add_row(self, records: Records, device: str, time: int, names: list[str]) -> None:
        cells = {name: self.cell(KINDS[name]) for name in names}
        for name, cell in cells.items():
            path = f"{device}.{name}"
            self.tree.series.setdefault(path, Series(path, KINDS[name], None))
            self.tree.put(path, time, cell)
        records.devices.append(device)
        records.measurements.append(names)
        records.values.append(b"".join(packed(KINDS[name], cell) for name, cell in cells.items()))
        records.times.append(time)

    def deletes(self) -> list[str]:
        statements = []
        if self.chance(0.6):
            prefix, name = self.random.choice(self.prefixes()), self.random.choice(["*", *COMMON])
            low, high = sorted((self.random_time(), self.random_time()))
            for series in self.tree.series.values():
                if series.path.startswith(f"{prefix}.") and name in ("*", series.name):
                    series.points = {time: cell for time, cell in series.points.items() if not low <= time <= high}
            statements.append(f"DELETE FROM {prefix}.**.{name} WHERE time >= {low} AND time <= {high}")
        optional = sorted(path for path, series in self.tree.series.items() if series.name not in COMMON)
        for path in self.random.sample(optional, min(len(optional), self.random.randint(0, 2))):
            del self.tree.series[path]
            self.tree.tags.pop(path, None)
            statements.append(f"DELETE TIMESERIES {path}")
        return statements

    def prefixes(self) -> list[str]:
        return [self.group, *(f"{self.group}.g{site}" for site in range(SITES))]

    # --- queries ------------------------------------------------------------------------------------------------------

    def next_case(self) -> QueryCase:
        choice = self.random.random()
        if choice < 0.15:
            return self.ranking()
        if choice < 0.25:
            return self.windows_by_level()
        database = self.group
        self.group = self.random.choice([database, *self.prefixes()])
        try:
            if choice < 0.6:
                query = self.query(by_device=True)
                return QueryCase(query.sql, self.tree.evaluate(query))
            return super().next_case()
        finally:
            self.group = database

    def ranking(self) -> QueryCase:
        """Return the first devices or rows in the order of a value."""
        key = self.plain(COMMON)
        order: list[Any] = [("DEVICE", self.chance(0.3)), ("TIME", False)]
        if self.chance(0.7):
            key = tree.aggregation(self.random.choice(["avg", "sum", "count", "max_value", "last_value"]), key)
            order.pop()
        query = Query(f"{self.group}.**", [Item(key)], self.where(COMMON), by_device=True)
        query.order = [(key, self.chance(0.6)), *order]
        query.limit, query.offset = self.random.randint(1, 20), self.random.choice([0, 0, 3])
        return QueryCase(query.sql, self.tree.evaluate(query))

    def windows_by_level(self) -> QueryCase:
        """Return one aggregation of all devices of a site, by time window."""
        source, name = f"{self.group}.g{self.random.randrange(SITES - 1)}.**", self.random.choice(COMMON)
        function = self.random.choice(["count", "sum", "avg", "min_value", "max_value", "min_time", "max_time"])
        node, windows = tree.aggregation(function, tree.series(name, KINDS[name])), self.windows()
        points = sorted(point for own in self.tree.devices(source).values() for point in own[name].points.items())
        groups = windows.groups([{"time": time, name: cell} for time, cell in points], from_newest=False)
        rows = [[shown, tree.fold(node.calls[0], part)] for shown, _, part in groups]
        header = ["Time:INT64", f"{function}({self.group}.*.*.{name}):{node.kind}"]
        return QueryCase(
            f"SELECT {node.sql} FROM {source} GROUP BY {windows.sql}, LEVEL = 1", tree.lines_of(header, rows)
        )
