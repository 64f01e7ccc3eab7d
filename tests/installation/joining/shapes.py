"""Draws queries of all the shapes that a materialized view accepts. Each can be a source of the next."""

from __future__ import annotations

from operator import add, eq, ge, gt, le, mul, ne, sub
from random import Random
from statistics import fmean, median

from tests.installation.joining.queries import (
    Comparison,
    Group,
    Join,
    Query,
    Term,
    aggregate,
    column,
    of_values,
    strict,
)
from tests.installation.joining.tables import Kind, Table, Tables, Windows

BERLIN, KOLKATA = Windows(24, "Europe/Berlin"), Windows(24, "Asia/Kolkata")
WINDOWS = (*map(Windows, (1, 2, 3, 6, 6, 12, 24)), BERLIN, KOLKATA)
JOIN_COUNTS = (0, 1, 1, 1, 1, 2, 2, 3, 6)
TOLERANCES_HOURS = (1, 5, 30)
GROUPS_MIN = 6  # of a query's first result; with fewer, most changes would not show
DRAWS_MAX = 200
COUNT = Term("count(*)", len)


def _contains(outer: Windows, inner: Windows | None) -> bool:
    if inner is None or outer == inner:
        return True
    return not inner.zone and (outer == BERLIN and inner.hours == 1 if outer.zone else outer.hours % inner.hours == 0)


class _Draw:
    """Draws one query. `_visible` are the tables whose columns an expression can use."""

    def __init__(self, rng: Random, tables: Tables) -> None:
        self._random = rng
        self._tables = tables
        firsts = [table for table in tables.values() if not table.is_reference]
        (self._first,) = rng.choices(firsts, [5 if table.id == "scada" else 0.3 + len(table.tags) for table in firsts])
        self._visible = [self._first]
        self._time = column(self._first.id, "time")
        self._windows = rng.choice([each for each in WINDOWS if _contains(each, self._first.windows)])

    def _number(self, name: str = "n") -> Term:
        return column(self._random.choice(self._visible).id, name)

    def _string(self) -> Term:
        table = self._random.choice([self._first, *self._visible])
        term = column(table.id, self._random.choice(table.strings))
        if self._random.random() < 0.15:
            return Term(f"coalesce({term.sql}, 'a')", lambda joined: _or(term.value(joined), "a"))
        return term

    def _equal_tag(self, table: Table, tag: str) -> Term:
        is_plain = tag in self._first.tags and self._random.random() < 0.7
        sides = [column(table.id, tag), column(self._first.id, tag) if is_plain else self._string()]
        return strict("{} = {}", eq, *self._random.sample(sides, 2))

    def _test(self, table: Table) -> Term:
        """Return a condition on a table, and perhaps on another one."""
        number, string = column(table.id, "n"), column(table.id, self._random.choice(table.strings))
        either = strict("{} = 'a'", "a".__eq__, string), strict("{} > 2", lambda n: n > 2, self._number())
        return self._random.choice(
            (
                strict("{} <= {} + 2", lambda own, other: le(own, other + 2), number, self._number()),
                strict("{} <> 'b'", lambda text: ne(text, "b"), string),
                Term(f"({either[0].sql} OR {either[1].sql})", lambda row: any(term.value(row) for term in either)),
                Term(f"coalesce({number.sql}, 0) < 5", lambda joined: _or(number.value(joined), 0) < 5),
            )
        )

    def _join(self, table: Table, left_share: float) -> Join:
        rng = self._random
        is_left = rng.random() < left_share
        tags = [self._equal_tag(table, tag) for tag in table.tags]
        if table.kind is Kind.UNDATED:
            conditions = [term for term in tags if rng.random() < 0.75]
            return Join(table.id, is_left, conditions + [self._test(table)] * (not conditions or rng.random() < 0.3))

        own_time = column(table.id, "time")
        if table.kind is Kind.DATED or (not is_left and rng.random() < 0.6):
            symbol, test = rng.choice(((">=", ge), (">=", ge), (">", gt)))
            bound = strict(f"{{}} {symbol} {{}}", test, self._time, own_time)
            has_tolerance = table.kind is not Kind.DATED or (not is_left and rng.random() < 0.5)
            return Join(table.id, is_left, [*tags, bound], True, rng.choice(TOLERANCES_HOURS) * has_tolerance)

        windows = table.windows or rng.choice((None, self._windows, *rng.choices(WINDOWS, k=3)))
        time = strict(windows.sql("{}"), windows.start, self._time) if windows else self._time
        tests = [strict("{} = {}", eq, *rng.sample([own_time, time], 2)), *[self._test(table)] * (rng.random() < 0.2)]
        return Join(table.id, is_left, tags + tests, windows=windows)

    def _keys(self) -> dict[str, Term]:
        rng = self._random
        keys = {tag: column(self._first.id, tag) for tag in self._first.tags if rng.random() < 0.75}
        for name in rng.sample(("part", "extra"), rng.choice((0, 0, 1, 1, 2))):
            term = strict("upper({})", str.upper, self._string()) if rng.random() < 0.1 else self._string()
            if term.sql not in (other.sql for other in keys.values()):
                keys[name] = term
        return keys

    def _aggregates(self) -> dict[str, Term]:
        """Return the fields of a source, and some more. Those of a joined table vary, so that some are unused."""
        rng = self._random
        symbol, operation = rng.choice((("*", mul), ("+", add), ("-", sub)))
        amount = strict(f"{{}} {symbol} {{}}", operation, column(self._first.id, "x"), self._number("x"))
        terms = {
            "x": aggregate("sum", sum, amount),
            "n": aggregate(*rng.choice((("max", max), ("min", min))), self._number()),
            "note": aggregate("max", max, self._string()),
            "readings": COUNT,
        }
        for table in self._visible[1:]:
            name, function = rng.choice((("sum", sum), ("avg", fmean), ("count", len)))
            term = aggregate(name, function, column(table.id, rng.choice("xn")))
            if table.kind is not Kind.UNDATED and rng.random() < 0.2:
                term = aggregate("min", min, column(table.id, "time"))
            terms[f"of_{table.id}"] = term
        return terms

    def _comparison(self, keys: list[Term]) -> Comparison:
        partition = [term for term in keys if self._random.random() < 0.4]
        columns = ", ".join([self._windows.sql(self._time.sql), *(term.sql for term in partition)])
        over = f"OVER (PARTITION BY {columns}"
        mean, total = aggregate("avg", fmean, self._number()), aggregate("sum", sum, self._number("x"))

        def running_total(group: Group, groups: list[Group]) -> float | None:
            return of_values(sum, [total.value(other) for other in groups if len(other) <= len(group)])

        forms = {
            f"median({mean.sql}) {over})": lambda _, groups: of_values(median, list(map(mean.value, groups))),
            f"count(*) * 1.0 / sum(count(*)) {over})": lambda group, groups: len(group) / sum(map(len, groups)),
            f"rank() {over} ORDER BY count(*))": lambda own, groups: 1 + sum(len(each) < len(own) for each in groups),
            f"sum({total.sql}) {over} ORDER BY count(*))": running_total,
        }
        sql = self._random.choice(list(forms))
        return Comparison(sql, partition, forms[sql])

    def query(self, join_count: int) -> Query:
        rng = self._random
        others = [table for table in self._tables.values() if table is not self._first and table.kind is not Kind.TREE]
        joins = []
        for table in rng.sample(others, join_count):
            joins.append(self._join(table, left_share=0.55 + join_count / 20))
            self._visible.append(table)
        keys = self._keys()
        comparison_count = rng.choice((0, 0, 0, 1, 2) if joins else (0, 1, 1, 2))
        having = strict("{} > 1", lambda n: n > 1, rng.choice((COUNT, aggregate("max", max, self._number()))))
        return Query(
            self._first.id,
            self._windows,
            keys,
            self._aggregates(),
            joins,
            [self._comparison(list(keys.values())) for _ in range(comparison_count)],
            self._test(rng.choice(self._visible)) if rng.random() < 0.25 else None,
            having if rng.random() < 0.2 else None,
        )


def _or[T](value: T | None, default: T) -> T:
    return default if value is None else value


def draw_query(rng: Random, tables: Tables) -> Query:
    join_count = rng.choice(JOIN_COUNTS)
    queries = (_Draw(rng, tables).query(join_count) for _ in range(DRAWS_MAX))
    return next(query for query in queries if len(query.result(tables)) >= GROUPS_MIN)
