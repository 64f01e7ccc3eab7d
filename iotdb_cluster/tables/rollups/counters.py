"""Rewrites a view's query with `counter_diff`, so that a time range also sees each device's reading before it."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate

from msgspec import structs
from sqlglot import exp

from iotdb_cluster.common.postgres.quoting import quote_name
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.tables.catalog import Category, Table, TableColumn
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.layout import EARLIEST_READING, HAS_FIRST_READING
from iotdb_cluster.tables.select.parse.literals import query_tokens

FUNCTION = "counter_diff"
# They follow the view's own columns. Those have names in lower case, so these cannot conflict.
HIDDEN_COLUMNS = (
    TableColumn("Earliest reading", ClientType.INT64, Category.FIELD, -1, source=EARLIEST_READING),
    TableColumn("Has first reading", ClientType.BOOLEAN, Category.FIELD, -2, source=HAS_FIRST_READING),
)


def _name(column: TableColumn) -> str:
    return f"column_{column.id}"


def _step_name(counter: TableColumn) -> str:
    return f'"{FUNCTION} {counter.id}"'


def _word(token: re.Match[str]) -> str:
    """Return a token in lower case, and without its quotes if it is a name."""
    text = token[0].lower()
    return text[1:-1].replace('""', '"') if text.startswith('"') else text


class CounterQueries:
    """The queries that refresh a view with `counter_diff`. They read `source`, whose columns are named by their ids.

    `used` are the columns that the view's query reads. Raises CallerError if that query cannot be maintained.
    """

    def __init__(self, query: str, tree: exp.Expr, table: Table, used: Sequence[TableColumn]) -> None:
        _check_query(tree, table)
        self.source = structs.replace(
            table, columns=tuple(structs.replace(column, name=_name(column)) for column in table.columns)
        )
        self.has_having = bool(tree.args.get("having"))
        self._used = used
        self._time = _name(table.time)
        self._tags = list(map(_name, table.tags))
        tokens = list(query_tokens(query))
        pieces = [token[0] for token in tokens]
        words = {index: _word(token) for index, token in enumerate(tokens) if token.lastgroup not in ("space", "hint")}
        first, last = _from_clause(pieces, list(words))
        counters = set()
        for start, stop, field in _calls(words):
            counters.add(counter := table.by_name[field])
            pieces[start:stop] = [f" {_step_name(counter)} ", *[""] * (stop - start - 1)]
        self._counters = sorted(counters, key=_name)
        self._select_list = "".join(pieces[:first])
        # Without an alias, the table's name becomes that of the subquery which replaces it.
        self._later_clauses = "".join(pieces[last + bool(tree.args["from_"].this.alias) :])

    def rows_from(self, low: int) -> str:
        """Return the query for the view's rows from `low` on, with `HIDDEN_COLUMNS`."""
        time = self._time
        window = f"PARTITION BY {', '.join(self._tags)} ORDER BY {time}" if self._tags else f"ORDER BY {time}"
        computed: list[str] = []
        outputs = [f"{_name(column)} AS {quote_name(column.name)}" for column in self._used]
        earliest = [f"CAST({time} AS INT64)"]
        are_first = []
        for counter in self._counters:
            name = _name(counter)
            previous = f"lag(CASE WHEN {name} IS NOT NULL THEN CAST({time} AS INT64) END) IGNORE NULLS OVER ({window})"
            computed += f"{FUNCTION}({name}, {time}) AS {_step_name(counter)}", f"{previous} AS before_{name}"
            outputs.append(_step_name(counter))
            earliest.append(f"coalesce(CASE WHEN {name} IS NOT NULL THEN before_{name} END, {earliest[0]})")
            are_first.append(f"{name} IS NOT NULL AND before_{name} IS NULL")
        outputs += f'least({", ".join(earliest)}) AS "{FUNCTION} from"', f'{" OR ".join(are_first)} AS "{FUNCTION} new"'
        steps = f"SELECT *, {', '.join(computed)} FROM ({' UNION ALL '.join(self._readings(low))})"
        rows = f"SELECT {', '.join(outputs)} FROM ({steps}) WHERE {time} >= {low}"
        hidden = f'min("{FUNCTION} from"), bool_or("{FUNCTION} new")'
        return f"{self._select_list}, {hidden} FROM ({rows}) {self._later_clauses}"

    def _readings(self, low: int) -> Iterator[str]:
        """Yield a query for the rows from `low` on, and one for each counter's last readings before that."""
        time = self._time
        labels = [*self._tags, *(_name(column) for column in self._used if column.category is Category.ATTRIBUTE)]
        fields = [_name(column) for column in self._used if column.category is Category.FIELD]
        yield f"SELECT {', '.join([time, *labels, *fields])} FROM source WHERE {time} >= {low}"
        for counter in map(_name, self._counters):
            values = [f"last({field})" if field == counter else "NULL" for field in fields]
            columns = ", ".join([f"last_by({time}, {counter})", *labels, *values])
            yield f"SELECT {columns} FROM source WHERE {time} < {low}{_group_by(labels)}"

    def first_reading_times(self) -> str:
        """Return a query for the distinct times at which a counter of some device has its first reading."""
        firsts = (
            f"SELECT first_by({self._time}, {_name(counter)}) AS t FROM source{_group_by(self._tags)}"
            for counter in self._counters
        )
        return f"SELECT DISTINCT t FROM ({' UNION ALL '.join(firsts)}) WHERE t IS NOT NULL"


def _group_by(keys: Sequence[str]) -> str:
    return f" GROUP BY {', '.join(keys)}" if keys else ""


def _check_query(tree: exp.Expr, table: Table) -> None:
    """Refuse a query whose previous readings could only be found by reading the whole history."""

    def category(node: exp.Expr) -> Category | None:
        column = table.by_name.get(node.name.lower()) if isinstance(node, exp.Column) else None
        return None if column is None else column.category

    for call in tree.find_all(exp.Anonymous):
        if call.name.lower() == FUNCTION and list(map(category, call.expressions)) != [Category.FIELD]:
            raise semantic_error(
                "in a materialized view, the only argument of counter_diff must be a field: compute with its result "
                "instead, as in sum(counter_diff(wh)) / 1000"
            )
    where = tree.args.get("where")
    if where and not {Category.TAG, Category.ATTRIBUTE}.issuperset(map(category, where.find_all(exp.Column))):
        raise semantic_error(
            "the WHERE of a materialized view with counter_diff can only test tags and attributes: to leave out "
            "steps, use FILTER (WHERE ...) on the aggregate"
        )


def _calls(words: Mapping[int, str]) -> Iterator[tuple[int, int, str]]:
    """Yield the range of tokens and the field of each call of `counter_diff`, given the tokens by their positions."""
    positions = list(words)
    texts = list(words.values())
    for index in range(len(texts)):
        if texts[index : index + 2] == [FUNCTION, "("]:
            end = texts.index(")", index + 3)
            yield positions[index], positions[end] + 1, texts[end - 1]


def _from_clause(pieces: Sequence[str], positions: Sequence[int]) -> tuple[int, int]:
    """Return the positions of FROM and of the table's own name. `positions` are those of all tokens but spaces."""
    texts = [pieces[position].upper() for position in positions]
    depths = accumulate((text in ("(", "[")) - (text in (")", "]")) for text in texts)
    start = next(
        index
        for index, depth in enumerate(depths)
        if not depth and texts[index] == "FROM" and texts[index - 1] not in ("DISTINCT", ".")
    )
    return positions[start], positions[start + (3 if texts[start + 2] == "." else 1)]
