"""Random typed expressions and aggregates must give the results of an independent model.

    python -m tests.table_sql.differential [--cases N] [--seed S]

A scalar case is one expression, run with its operands as literals, as columns, and as a mix with subqueries. Conditions
and aggregates run over devices that report at the same times. The last line of output is a JSON object.
"""

import argparse
import json
import math
import random
import sys
from collections import Counter
from contextlib import suppress
from datetime import UTC, date, timedelta, timezone
from typing import NamedTuple
from zoneinfo import ZoneInfo

from iotdb_cluster.common.errors import CallerError, Status
from tests.support.memory_tables import MemoryTables
from tests.table_sql import typed_model as model
from tests.table_sql.typed_expressions import COLUMNS_PER_TYPE, TYPES, literal, random_expression, random_value

ZONES = [UTC, timezone(-timedelta(hours=3, minutes=30))]
ZONES += map(ZoneInfo, ("Europe/Berlin", "America/Chicago", "America/Havana", "Australia/Lord_Howe"))
PRECISIONS = {"ms": 10**3, "us": 10**6, "ns": 10**9}
COLUMNS = {f"{kind.lower()}_{index}": kind for kind in TYPES for index in range(COLUMNS_PER_TYPE)}
FORMS = ("literal", "column", "subquery")
SUMS = ("sum", "avg", "var_pop")
COUNTS = ("count", "approx_count_distinct")
PLAIN_AGGREGATES = (*COUNTS, "min", "max", "first", "last", "mode")  # of one argument of any type


class Check(NamedTuple):
    """Entries of a select list, their types, and every acceptable tuple of results."""

    sql: str
    types: list[str]
    accepted: list[tuple]
    tolerance: float = 0

    def accepts(self, header, cells):
        has_types = [column.split(":")[1] for column in header] == list(map(stored_type, self.types))
        return has_types and any(all(map(self._equal, cells, row)) for row in self.accepted)

    def _equal(self, cell, expected):
        if isinstance(expected, date):
            return cell == int(expected.isoformat().replace("-", ""))
        is_close = (
            self.tolerance and None not in (cell, expected) and math.isclose(cell, expected, abs_tol=self.tolerance)
        )
        return is_close or model.sort_key(cell) == model.sort_key(expected)


def stored_type(kind):
    return "INT64" if kind == "DURATION" else kind


class Round:
    """One round of random checks, with a table `many` of random rows and a table `one` with the first of them."""

    def __init__(self, seed):
        self.seed, self.rng = seed, random.Random(seed)
        self.counts, self.differences = Counter(), []
        self.precision = self.rng.choice(list(PRECISIONS))
        self.session = model.Session(self.rng.choice(ZONES), PRECISIONS[self.precision])
        self.rows = [
            {"time": time, "k": tag}
            | {name: random_value(self.rng, kind, self.session) for name, kind in COLUMNS.items()}
            for tag in "abc"
            for time in (1, 2)
        ]
        definition = ", ".join(["k STRING TAG", *(f"{name} {stored_type(kind)}" for name, kind in COLUMNS.items())])
        self.db = MemoryTables().create("many", definition, self.rows).create("one", definition, self.rows[:1])

    def spell(self, operand, form):
        if form == "literal":
            return literal(operand.type, self.rows[0][operand.column], self.session)
        column = f"({operand.column} * 1{self.precision})" if operand.type == "DURATION" else operand.column
        if form == "column":
            return column
        return (
            f"(SELECT {column} FROM one)" if self.rng.random() < 0.2 else f"(SELECT {self.spell(operand, 'literal')})"
        )

    def query(self, text):
        return self.db.query(text, zone=self.session.zone, precision=self.precision)

    def report(self, text, problem):
        self.differences.append(f"round {self.seed}, {self.session.zone}, {self.precision}: {text}: {problem}")

    def verify(self, checks, clauses):
        """Run the checks in one query. If it fails, run each alone to name the cause."""
        if not checks:
            return
        text = f"SELECT {', '.join(check.sql for check in checks)} {clauses}"
        try:
            header, (cells,) = self.query(text)
        except CallerError as error:
            reported = len(self.differences)
            for check in checks if len(checks) > 1 else ():
                self.verify([check], clauses)
            is_expected = not checks[0].accepted and error.code is not Status.INTERNAL_SERVER_ERROR
            if len(self.differences) == reported and not is_expected:
                self.report(text, error.message)
            return
        for check in checks:
            width = len(check.types)
            if not check.accepts(header[:width], cells[:width]):
                self.report(f"{check.sql} {clauses}", f"{header[:width]} {cells[:width]}, not {check.accepted}")
            header, cells = header[width:], cells[width:]

    def scalars(self, count):
        rng, checks = self.rng, []
        spellings = [
            lambda x, forms=forms: self.spell(x, rng.choice(forms)) for forms in (FORMS[:1], FORMS[1:2], FORMS)
        ]
        for _ in range(count):
            kind = rng.choice((*TYPES, "BOOLEAN", "BOOLEAN", "TIMESTAMP"))
            expression = random_expression(rng, kind, rng.choice((1, 1, 2, 3)), self.session)
            try:
                expected = expression.evaluate(self.rows[0]).value
            except model.Unspecified:
                continue
            except model.Refused:
                self.counts["errors"] += 1
                for spell in spellings:
                    self.verify([Check(expression.sql(spell), [kind], [])], "FROM one")
            else:
                self.counts["scalars"] += 1
                checks += [Check(expression.sql(spell), [kind], [(expected,)]) for spell in spellings]
        self.verify(checks, "FROM one")

    def over_rows(self, kind, depth):
        """Return an expression and its value in each row. Some of its operands are constants from the first row."""
        while True:
            expression = random_expression(self.rng, kind, depth, self.session)
            fixed = {
                name: self.rng.choice(("literal", "literal", "subquery"))
                for name in COLUMNS
                if depth and self.rng.random() < 0.4
            }
            constants = {name: self.rows[0][name] for name in fixed}
            with suppress(model.Refused, model.Unspecified):
                values = [expression.evaluate(row | constants).value for row in self.rows]
                break
        return expression.sql(lambda operand: self.spell(operand, fixed.get(operand.column, "column"))), values

    def condition(self):
        sql, truths = self.over_rows("BOOLEAN", self.rng.choice((1, 2)))
        self.counts["conditions"] += 1
        self.verify([Check("count(*)", ["INT64"], [(truths.count(True),)])], f"FROM many WHERE {sql}")

    def aggregates(self, count, *, depth, over=""):
        checks = []
        for _ in range(count):
            with suppress(model.Unspecified):
                checks.append(self.aggregate(depth, over))
        self.counts["aggregates"] += len(checks)
        self.verify(checks, "FROM many LIMIT 1")

    def aggregate(self, depth, suffix):
        rng, kind = self.rng, self.rng.choice(TYPES)
        sql, values = self.over_rows(kind, rng.randint(0, depth))
        if depth and rng.random() < 0.2:
            test, truths = self.over_rows("BOOLEAN", rng.randint(0, 1))
            values = [value if truth else None for value, truth in zip(values, truths, strict=True)]
            suffix = f" FILTER (WHERE {test}){suffix}"
        times = [row["time"] for row in self.rows]
        pairs = list(zip(times, values, strict=True))
        if rng.random() < 0.3:
            name = rng.choice(("min_by", "max_by", "first_by", "last_by"))
            other, others = self.over_rows(kind, 0)
            if not depth:
                sql, pairs = "time", list(zip(times, times, strict=True))
            rows = [(others[index], self.rows[index]["k"], times[index]) for index in model.picked_rows(name, pairs)]
            calls = ", ".join(f"{name}({x}, {sql}){suffix}" for x in (other, "k", "time"))
            return Check(calls, [kind, "STRING", "TIMESTAMP"], rows or [(None,) * 3])
        name = rng.choice((*PLAIN_AGGREGATES, *(*SUMS, "extreme") * (kind in model.NUMBERS)))
        kind = "INT64" if name in COUNTS else "DOUBLE" if name in SUMS else kind
        results = [(result,) for result in model.aggregate(name, pairs)]
        return Check(f"{name}({sql}){suffix}", [kind], results, 1e-9 * (name in SUMS))

    def run(self):
        for _ in range(4):
            self.scalars(10)
        for _ in range(2):
            self.condition()
            self.aggregates(1, depth=0)  # most of these are pushed down
        self.aggregates(8, depth=1)
        self.aggregates(3, depth=1, over=" OVER ()")


def run(cases, seed):
    """Return the number of cases of each kind, and the differences."""
    counts, differences = Counter(), []
    while counts.total() < cases:
        current = Round(f"{seed}/{counts.total()}")
        current.run()
        counts += current.counts
        differences += current.differences
    return counts, differences


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cases", type=int, default=50_000)
    parser.add_argument("--seed", type=int, default=1)
    arguments = parser.parse_args()
    counts, differences = run(arguments.cases, arguments.seed)
    print(*differences, json.dumps({"cases": counts.total(), **counts, "differences": len(differences)}), sep="\n")
    return bool(differences)


if __name__ == "__main__":
    sys.exit(main())
