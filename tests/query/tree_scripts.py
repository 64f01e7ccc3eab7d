"""Generates seeded random scripts in the 1.0+ tree dialect: a schema, data changes, and queries of every form."""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import Any

from tests.query import tree_model as tree
from tests.query.model import NUMBERS, PER_SECOND, GroupBy, Series
from tests.query.tree_model import Item, Node, Query, Tree

KINDS = {"s0": "INT32", "s1": "INT64", "s2": "DOUBLE", "s3": "FLOAT", "s4": "BOOLEAN", "s5": "TEXT", "s6": "INT32"}
STRINGS = ("a", "b", "ab", "x y", "12", "温度")
COMPARED = ("=", "!=", "<", "<=", ">", ">=")


@dataclass
class QueryCase:
    """A query with its expected result. `peer` is False if IoTDB 2.0.1 is known to return a wrong result."""

    sql: str
    want: list[str]
    unordered: bool = False
    peer: bool = True


class TreeScript:
    """A random script with its model. Call `begin`, then alternate `change` and `next_case`, then call `end`.

    Numbers are small multiples of 0.25, so that sums are exact in any order.
    """

    def __init__(self, seed: int, unit: str = "ms", name: str = "tree") -> None:
        self.seed, self.random = seed, random.Random(seed)
        self.unit, self.group = unit, f"root.{name}"
        self.week = 7 * 86_400 * PER_SECOND[unit]  # the length of a partition
        self.tree = Tree()
        self.peer = True

    def chance(self, of: float) -> bool:
        return self.random.random() < of

    # --- changes ------------------------------------------------------------------------------------------------------
    def begin(self) -> list[str]:
        statements = [f"CREATE DATABASE {self.group}"]
        for number in range(self.random.randint(1, 4)):
            for name in sorted(self.random.sample(sorted(KINDS), self.random.randint(2, len(KINDS)))):
                path = f"{self.group}.{'g.' if number == 3 else ''}d{number}.{name}"
                self.tree.series[path] = Series(path, KINDS[name], None)
                tag = self.random.choice([None, "x", "y"])
                if tag is not None:
                    self.tree.tags[path] = tag
                tags = "" if tag is None else f" TAGS(k={tag})"
                statements.append(f"CREATE TIMESERIES {path} {KINDS[name]} ENCODING=PLAIN{tags}")
        return statements

    def change(self) -> list[str]:
        """Generate inserts with nulls and late rows, and sometimes a delete."""
        statements = []
        for device, own in self.tree.devices(f"{self.group}.**").items():
            names = self.random.sample(sorted(own), self.random.randint(1, len(own)))
            rows = []
            for time in sorted({self.random_time() for _ in range(self.random.randint(1, 12))}):
                cells = [None if self.chance(0.25) else self.cell(KINDS[name]) for name in names]
                if all(cell is None for cell in cells):
                    continue
                for name, cell in zip(names, cells, strict=True):
                    if cell is not None:
                        self.tree.put(f"{device}.{name}", time, cell)
                literals = ["null" if cell is None else tree.constant(cell).text for cell in cells]
                rows.append(f"({time}, {', '.join(literals)})")
            if rows:
                statements.append(f"INSERT INTO {device}(time, {', '.join(names)}) VALUES {', '.join(rows)}")
        if self.chance(0.4):
            series = self.random.choice(list(self.tree.series.values()))
            low, high = sorted((self.random_time(), self.random_time()))
            series.points = {time: cell for time, cell in series.points.items() if not low <= time <= high}
            statements.append(f"DELETE FROM {series.path} WHERE time >= {low} AND time <= {high}")
        return statements

    def end(self) -> list[str]:
        return [f"DROP DATABASE {self.group}"]

    def random_time(self) -> int:
        return self.random.choice([0, 0, 0, self.week]) + self.random.randint(0, 60)

    def cell(self, kind: str) -> Any:
        if kind == "BOOLEAN":
            return self.chance(0.5)
        if kind == "TEXT":
            return self.random.choice(STRINGS)
        return self.random.randint(-9, 9) if kind.startswith("INT") else self.random.randint(-36, 36) / 4

    # --- expressions --------------------------------------------------------------------------------------------------
    def series_of_type(self, names: list[str], *kinds: str) -> Node | None:
        """Return a random series of one of the given types, or None if there is none."""
        candidates = [name for name in names if KINDS[name] in kinds]
        return tree.series(name := self.random.choice(candidates), KINDS[name]) if candidates else None

    def number(self, names: list[str], depth: int = 1) -> Node | None:
        series = self.series_of_type(names, *NUMBERS)
        if series is None or depth == 0 or self.chance(0.3):
            return series
        other = self.number(names, depth - 1) or series
        value = tree.constant(self.random.choice([2, 4, 0.5]))
        when = self.condition(names, depth - 1)
        return self.random.choice(
            [
                tree.arithmetic(self.random.choice("+-*"), series, other),
                tree.arithmetic(self.random.choice("+-*/%"), series, value),
                tree.minus(series),
                tree.numeric_function(self.random.choice(["ABS", "CEIL", "FLOOR", "SIGN"]), series),
                tree.cast(series, self.random.choice(["INT32", "INT64", "DOUBLE"])),
                series if when is None else tree.case(when, series, self.random.choice([None, other, value])),
            ]
        )

    def condition(self, names: list[str], depth: int = 1) -> Node | None:
        """Return a random condition on the named series."""
        series = self.series_of_type(names, *KINDS.values())
        if series is None:
            return None
        if depth and self.chance(0.35):
            a, b = self.condition(names, depth - 1) or series, self.condition(names, depth - 1) or series
            return tree.logical(self.random.choice(["AND", "OR"]), a, b)
        if self.chance(0.15):
            return tree.is_null(series, self.chance(0.5))
        if series.kind == "BOOLEAN":
            return tree.compare(self.random.choice(["=", "!="]), series, tree.constant(self.chance(0.5)))
        value = self.cell(series.kind)
        if series.kind == "TEXT" and self.chance(0.5):
            how = self.random.choice([("LIKE", "a%"), ("LIKE", "%b"), ("LIKE", "_"), ("REGEXP", "^[a-z]+$")])
            return tree.matches(series, *how)
        if self.chance(0.2):
            return tree.member(series, [value, self.cell(series.kind)], self.chance(0.4))
        if series.kind != "TEXT" and self.chance(0.2):
            return tree.between(series, *sorted((value, self.cell(series.kind))), self.chance(0.3))
        return tree.compare(self.random.choice(COMPARED), series, tree.constant(value))

    def time_condition(self) -> Node:
        low, high = sorted((self.random_time(), self.random_time()))
        after = tree.compare(self.random.choice([">", ">="]), tree.TIME, tree.constant(low))
        before = tree.compare(self.random.choice(["<", "<="]), tree.TIME, tree.constant(high))
        return self.random.choice([after, before, tree.logical("AND", after, before)])

    def where(self, names: list[str]) -> Node | None:
        shape = self.random.random()
        if shape < 0.4:
            return None
        if shape < 0.6:
            return self.time_condition()
        test = self.condition(names)
        if test is None or shape < 0.8:
            return test
        if shape < 0.9:
            return tree.logical("AND", test, self.time_condition())
        self.peer = False
        return tree.negation(test) if shape < 0.95 else tree.logical("OR", test, self.time_condition())

    def aggregation(self, names: list[str]) -> Node:
        series = self.series_of_type(names, *KINDS.values()) or tree.series("s0", "INT32")
        number = self.number(names) if self.chance(0.2) else self.series_of_type(names, *NUMBERS)
        test = self.condition(names, 0)
        if test is not None and self.chance(0.1):
            return tree.aggregation("count_if", test, self.random.randint(1, 3))
        key = self.series_of_type(names, "INT32", "INT64")
        if key is not None and self.chance(0.07):
            return tree.aggregation(self.random.choice(["max_by", "min_by"]), series, key)
        if number is not None and self.chance(0.7):
            return tree.aggregation(self.random.choice(tree.NUMERIC_AGGREGATES), number)
        return tree.aggregation(self.random.choice(tree.GENERIC_AGGREGATES), series)

    # --- queries ------------------------------------------------------------------------------------------------------
    def next_case(self) -> QueryCase:
        self.peer = True
        shape = self.random.random()
        every = f"{self.group}.**"
        if shape < 0.08:
            names = self.random.sample(sorted(KINDS), self.random.randint(1, 4))
            after, descending = self.random.choice([None, self.random_time()]), self.random.choice([None, True, False])
            return QueryCase(*tree.last(self.tree, every, names, after, descending), unordered=descending is None)
        if shape < 0.2:
            names = sorted({series.name for series in self.tree.series.values() if series.kind in NUMBERS})
            if names:
                functions = ("count", "sum", "avg", "max_value")
                calls = [
                    (self.random.choice(functions), name) for name in self.random.sample(names, min(2, len(names)))
                ]
                level = self.random.choice([None, 1, 2])
                return QueryCase(*tree.grouped_query(self.tree, every, calls, level), unordered=True)
        if shape < 0.3:
            return self.wide()
        query = self.query(by_device=shape > 0.75)
        return QueryCase(query.sql, self.tree.evaluate(query), peer=self.peer)

    def wide(self) -> QueryCase:
        """Return a random query with one column per series of all devices."""
        function = self.random.choice([None, None, "count", "last_value", "max_time"])

        def expression(name: str, kind: str) -> Node:
            series = tree.series(name, kind)
            return series if function is None else tree.aggregation(function, series)

        names = self.random.sample(sorted({series.name for series in self.tree.series.values()}), 2)
        query = Query(f"{self.group}.**", [Item(expression(name, KINDS[name])) for name in names])
        query.where = self.time_condition() if self.chance(0.4) else None
        if function is not None and self.chance(0.7):
            query.grouping = (
                tree.by_session(self.random.randint(1, 20), self.unit) if self.chance(0.3) else self.windows()
            )
        if function is None or query.grouping is not None:
            query.order = [("TIME", True)] if self.chance(0.3) else []
            query.limit = self.random.choice([None, None, 5])
        return QueryCase(query.sql, self.tree.wide(query, expression))

    def query(self, by_device: bool) -> Query:
        devices = self.tree.devices(f"{self.group}.**")
        device = self.random.choice(list(devices))
        names = sorted(devices[device])
        query = Query(f"{self.group}.**" if by_device else device, [], by_device=by_device)
        common = [name for name in names if not by_device or all(name in own for own in devices.values())]
        query.where = self.where(names)
        if self.chance(0.5):
            self.add_aggregates(query, names, common)
        else:
            query.items = [self.item(names, index) for index in range(self.random.randint(1, 4))]
            if self.chance(0.15):
                query.items.append(
                    Item(query.items[0].node) if query.items[0].alias is None else Item(self.plain(names))
                )
        self.add_final_clauses(query, common)
        return query

    def plain(self, names: list[str]) -> Node:
        name = self.random.choice(names)
        return tree.series(name, KINDS[name])

    def item(self, names: list[str], index: int) -> Item:
        node = self.random.choice([self.number, self.condition])(names, 2) if self.chance(0.5) else None
        if node is None or not node.text.strip("@").isalnum():
            return Item(self.plain(names)) if node is None else Item(node, f"e{index}")
        return Item(node)

    def add_aggregates(self, query: Query, names: list[str], common: list[str]) -> None:
        for index in range(self.random.randint(1, 3)):
            node = self.aggregation(names)
            if self.chance(0.15):
                node = tree.compare(">", node, tree.constant(1)) if node.kind in NUMBERS else node
            simple = node.text.count("(") == 1 and " " not in node.text and "-" not in node.text
            query.items.append(Item(node, None if simple else f"e{index}"))
        if common and self.chance(0.65):
            query.grouping = self.grouping(common)
            query.ends = not query.by_device and self.chance(0.3)
            if tree.slides(query.grouping):  # such windows have fewer aggregations
                query.items = [item for item in query.items if not tree.needs_disjoint_windows(item.node)] or [
                    Item(tree.aggregation("count", self.plain(names)))
                ]
        if common and self.chance(0.2):
            count = tree.aggregation("count", self.plain(common))
            query.having = tree.compare(
                self.random.choice([">", "<="]), count, tree.constant(self.random.randint(0, 2))
            )

    def windows(self) -> tree.ByTime:
        start, length = self.random_time(), self.random.randint(1, 20)
        step = (0, self.random.randint(1, 30)) if self.chance(0.4) else None
        # The last few overlapping left-open windows would have the same timestamp.
        left_open = self.chance(0.3) and (step is None or step[1] >= length)
        return tree.ByTime(GroupBy(start, start + self.random.randint(1, 70), (0, length), step, left_open, self.unit))

    def grouping(self, names: list[str]) -> Any:
        if self.chance(0.5):
            return self.windows()
        key, test = self.plain(names), self.condition(names, 0)
        shape = self.random.randrange(4)
        if shape == 0:
            return tree.by_variation(key, self.random.choice([0, 2, 5]))
        if shape == 1 and test is not None:
            return tree.by_condition(test, self.random.randint(1, 3))
        return tree.by_count(key, self.random.randint(1, 4)) if shape == 2 else tree.by_session(
            self.random.randint(1, 20), self.unit
        )  # fmt: skip

    def add_final_clauses(self, query: Query, common: list[str]) -> None:
        """Add random FILL and LIMIT clauses, and an ORDER BY clause without ties."""
        timed = not query.aggregated or query.grouping is not None
        shape = self.random.random()
        if query.by_device and timed and shape < 0.5:
            words = [("DEVICE", self.chance(0.5)), ("TIME", self.chance(0.5))]
            query.order = [*self.random.sample(words, 2)]
        elif timed and shape < 0.3:
            query.order = [("TIME", self.chance(0.8))]
            if query.by_device:
                query.order.append(("DEVICE", False))
        elif timed and shape < 0.5 and not query.by_device:
            nodes = (
                [item.node for item in query.items if item.alias is None] if query.aggregated else [self.plain(common)]
            )
            query.order = [*((node, self.chance(0.5)) for node in nodes[:2]), ("TIME", False)]
        elif timed and not query.by_device and self.chance(0.2):
            bound = self.random.choice([None, self.random.randint(1, 30)])
            query.fill = self.random.choice(
                [tree.Fill(None, bound, self.unit), *(tree.Fill(value) for value in (3, 2.5, "q", True))]
            )
            if not any(item.node.kind.startswith("INT") for item in query.items) and self.chance(0.4):
                query.fill = tree.Fill(linear=True)
        if timed and self.chance(0.3):
            query.limit, query.offset = self.random.randint(1, 9), self.random.choice([0, 0, 2])
            # IoTDB reads only as many devices as the limit needs, and so omits columns.
            self.peer &= not (query.by_device and isinstance(query.grouping, tree.ByTime))
