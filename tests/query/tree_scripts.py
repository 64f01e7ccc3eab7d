"""Generates seeded random scripts in the 1.0+ tree dialect: a schema, data changes, and queries of every form."""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import Any

from tests.query import tree_model as tree
from tests.query.model import NUMBERS, PER_SECOND, GroupBy, Series
from tests.query.tree_model import Item, Node, Query, Tree

KINDS = {"s0": "INT32", "s1": "INT64", "s2": "DOUBLE", "s3": "FLOAT", "s4": "BOOLEAN", "s5": "TEXT", "s6": "INT32"}
TEXTS = ("a", "b", "ab", "x y", "12", "温度")
COMPARED = ("=", "!=", "<", "<=", ">", ">=")


@dataclass
class Question:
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
            for time in sorted({self.instant() for _ in range(self.random.randint(1, 12))}):
                cells = [None if self.chance(0.25) else self.cell(KINDS[name]) for name in names]
                if all(cell is None for cell in cells):
                    continue
                for name, cell in zip(names, cells, strict=True):
                    if cell is not None:
                        self.tree.put(f"{device}.{name}", time, cell)
                texts = ["null" if cell is None else tree.constant(cell).text for cell in cells]
                rows.append(f"({time}, {', '.join(texts)})")
            if rows:
                statements.append(f"INSERT INTO {device}(time, {', '.join(names)}) VALUES {', '.join(rows)}")
        if self.chance(0.4):
            one = self.random.choice(list(self.tree.series.values()))
            low, high = sorted((self.instant(), self.instant()))
            one.points = {time: cell for time, cell in one.points.items() if not low <= time <= high}
            statements.append(f"DELETE FROM {one.path} WHERE time >= {low} AND time <= {high}")
        return statements

    def end(self) -> list[str]:
        return [f"DROP DATABASE {self.group}"]

    def instant(self) -> int:
        return self.random.choice([0, 0, 0, self.week]) + self.random.randint(0, 60)

    def cell(self, kind: str) -> Any:
        if kind == "BOOLEAN":
            return self.chance(0.5)
        if kind == "TEXT":
            return self.random.choice(TEXTS)
        return self.random.randint(-9, 9) if kind.startswith("INT") else self.random.randint(-36, 36) / 4

    # --- expressions --------------------------------------------------------------------------------------------------
    def of(self, names: list[str], *kinds: str) -> Node | None:
        """Return a random series of one of the given types, or None if there is none."""
        some = [name for name in names if KINDS[name] in kinds]
        return tree.series(name := self.random.choice(some), KINDS[name]) if some else None

    def number(self, names: list[str], depth: int = 1) -> Node | None:
        one = self.of(names, *NUMBERS)
        if one is None or depth == 0 or self.chance(0.3):
            return one
        other = self.number(names, depth - 1) or one
        value = tree.constant(self.random.choice([2, 4, 0.5]))
        when = self.test(names, depth - 1)
        return self.random.choice(
            [
                tree.arithmetic(self.random.choice("+-*"), one, other),
                tree.arithmetic(self.random.choice("+-*/%"), one, value),
                tree.minus(one),
                tree.of_number(self.random.choice(["ABS", "CEIL", "FLOOR", "SIGN"]), one),
                tree.cast(one, self.random.choice(["INT32", "INT64", "DOUBLE"])),
                one if when is None else tree.case(when, one, self.random.choice([None, other, value])),
            ]
        )

    def test(self, names: list[str], depth: int = 1) -> Node | None:
        """Return a random condition on the named series."""
        one = self.of(names, *KINDS.values())
        if one is None:
            return None
        if depth and self.chance(0.35):
            a, b = self.test(names, depth - 1) or one, self.test(names, depth - 1) or one
            return tree.both(self.random.choice(["AND", "OR"]), a, b)
        if self.chance(0.15):
            return tree.is_null(one, self.chance(0.5))
        if one.kind == "BOOLEAN":
            return tree.compare(self.random.choice(["=", "!="]), one, tree.constant(self.chance(0.5)))
        value = self.cell(one.kind)
        if one.kind == "TEXT" and self.chance(0.5):
            how = self.random.choice([("LIKE", "a%"), ("LIKE", "%b"), ("LIKE", "_"), ("REGEXP", "^[a-z]+$")])
            return tree.matches(one, *how)
        if self.chance(0.2):
            return tree.member(one, [value, self.cell(one.kind)], self.chance(0.4))
        if one.kind != "TEXT" and self.chance(0.2):
            return tree.between(one, *sorted((value, self.cell(one.kind))), self.chance(0.3))
        return tree.compare(self.random.choice(COMPARED), one, tree.constant(value))

    def time_test(self) -> Node:
        low, high = sorted((self.instant(), self.instant()))
        after = tree.compare(self.random.choice([">", ">="]), tree.TIME, tree.constant(low))
        before = tree.compare(self.random.choice(["<", "<="]), tree.TIME, tree.constant(high))
        return self.random.choice([after, before, tree.both("AND", after, before)])

    def where(self, names: list[str]) -> Node | None:
        shape = self.random.random()
        if shape < 0.4:
            return None
        if shape < 0.6:
            return self.time_test()
        test = self.test(names)
        if test is None or shape < 0.8:
            return test
        if shape < 0.9:
            return tree.both("AND", test, self.time_test())
        self.peer = False
        return tree.opposite(test) if shape < 0.95 else tree.both("OR", test, self.time_test())

    def aggregation(self, names: list[str]) -> Node:
        one = self.of(names, *KINDS.values()) or tree.series("s0", "INT32")
        number = self.number(names) if self.chance(0.2) else self.of(names, *NUMBERS)
        test = self.test(names, 0)
        if test is not None and self.chance(0.1):
            return tree.aggregation("count_if", test, self.random.randint(1, 3))
        key = self.of(names, "INT32", "INT64")
        if key is not None and self.chance(0.07):
            return tree.aggregation(self.random.choice(["max_by", "min_by"]), one, key)
        if number is not None and self.chance(0.7):
            return tree.aggregation(self.random.choice(tree.OF_NUMBERS), number)
        return tree.aggregation(self.random.choice(tree.OF_ANY), one)

    # --- queries ------------------------------------------------------------------------------------------------------
    def ask(self) -> Question:
        self.peer = True
        shape = self.random.random()
        every = f"{self.group}.**"
        if shape < 0.08:
            names = self.random.sample(sorted(KINDS), self.random.randint(1, 4))
            after, down = self.random.choice([None, self.instant()]), self.random.choice([None, True, False])
            return Question(*tree.last(self.tree, every, names, after, down), unordered=down is None)
        if shape < 0.2:
            names = sorted({one.name for one in self.tree.series.values() if one.kind in NUMBERS})
            if names:
                functions = ("count", "sum", "avg", "max_value")
                calls = [
                    (self.random.choice(functions), name) for name in self.random.sample(names, min(2, len(names)))
                ]
                level = self.random.choice([None, 1, 2])
                return Question(*tree.merged(self.tree, every, calls, level), unordered=True)
        if shape < 0.3:
            return self.wide()
        query = self.query(by_device=shape > 0.75)
        return Question(query.sql, self.tree.answer(query), peer=self.peer)

    def wide(self) -> Question:
        """Return a random query with one column per series of all devices."""
        function = self.random.choice([None, None, "count", "last_value", "max_time"])

        def each(name: str, kind: str) -> Node:
            one = tree.series(name, kind)
            return one if function is None else tree.aggregation(function, one)

        names = self.random.sample(sorted({one.name for one in self.tree.series.values()}), 2)
        query = Query(f"{self.group}.**", [Item(each(name, KINDS[name])) for name in names])
        query.where = self.time_test() if self.chance(0.4) else None
        if function is not None and self.chance(0.7):
            query.grouping = (
                tree.by_session(self.random.randint(1, 20), self.unit) if self.chance(0.3) else self.windows()
            )
        if function is None or query.grouping is not None:
            query.order = [("TIME", True)] if self.chance(0.3) else []
            query.limit = self.random.choice([None, None, 5])
        return Question(query.sql, self.tree.wide(query, each))

    def query(self, by_device: bool) -> Query:
        devices = self.tree.devices(f"{self.group}.**")
        device = self.random.choice(list(devices))
        names = sorted(devices[device])
        query = Query(f"{self.group}.**" if by_device else device, [], by_device=by_device)
        common = [name for name in names if not by_device or all(name in own for own in devices.values())]
        query.where = self.where(names)
        if self.chance(0.5):
            self.aggregated(query, names, common)
        else:
            query.items = [self.item(names, at) for at in range(self.random.randint(1, 4))]
            if self.chance(0.15):
                query.items.append(
                    Item(query.items[0].node) if query.items[0].alias is None else Item(self.plain(names))
                )
        self.tail(query, common)
        return query

    def plain(self, names: list[str]) -> Node:
        name = self.random.choice(names)
        return tree.series(name, KINDS[name])

    def item(self, names: list[str], at: int) -> Item:
        made = self.random.choice([self.number, self.test])(names, 2) if self.chance(0.5) else None
        if made is None or not made.text.strip("@").isalnum():
            return Item(self.plain(names)) if made is None else Item(made, f"e{at}")
        return Item(made)

    def aggregated(self, query: Query, names: list[str], common: list[str]) -> None:
        for at in range(self.random.randint(1, 3)):
            node = self.aggregation(names)
            if self.chance(0.15):
                node = tree.compare(">", node, tree.constant(1)) if node.kind in NUMBERS else node
            simple = node.text.count("(") == 1 and " " not in node.text and "-" not in node.text
            query.items.append(Item(node, None if simple else f"e{at}"))
        if common and self.chance(0.65):
            query.grouping = self.grouping(common)
            query.ends = not query.by_device and self.chance(0.3)
            if tree.slides(query.grouping):  # such windows have fewer aggregations
                query.items = [item for item in query.items if not tree.is_whole(item.node)] or [
                    Item(tree.aggregation("count", self.plain(names)))
                ]
        if common and self.chance(0.2):
            count = tree.aggregation("count", self.plain(common))
            query.having = tree.compare(
                self.random.choice([">", "<="]), count, tree.constant(self.random.randint(0, 2))
            )

    def windows(self) -> tree.ByTime:
        start, length = self.instant(), self.random.randint(1, 20)
        step = (0, self.random.randint(1, 30)) if self.chance(0.4) else None
        # The last few overlapping left-open windows would have the same timestamp.
        left_open = self.chance(0.3) and (step is None or step[1] >= length)
        return tree.ByTime(GroupBy(start, start + self.random.randint(1, 70), (0, length), step, left_open, self.unit))

    def grouping(self, names: list[str]) -> Any:
        if self.chance(0.5):
            return self.windows()
        key, test = self.plain(names), self.test(names, 0)
        shape = self.random.randrange(4)
        if shape == 0:
            return tree.by_variation(key, self.random.choice([0, 2, 5]))
        if shape == 1 and test is not None:
            return tree.by_condition(test, self.random.randint(1, 3))
        return tree.by_count(key, self.random.randint(1, 4)) if shape == 2 else tree.by_session(
            self.random.randint(1, 20), self.unit
        )  # fmt: skip

    def tail(self, query: Query, common: list[str]) -> None:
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
