"""EXPLAIN: the operators of a query as lines of text, each above those that it pulls from."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any

from msgspec import structs

from iotdb_cluster.common.columns import DataType
from iotdb_cluster.common.limits import SCAN_BATCH_ROWS
from iotdb_cluster.query.operators.basic import Operator
from iotdb_cluster.query.plan import Plan, QueryContext
from iotdb_cluster.query.planner import prepare_query
from iotdb_cluster.query.requests import SeriesInfo, Steps
from iotdb_cluster.query.show import table
from iotdb_cluster.sql.ast.queries import Explain
from iotdb_cluster.sql.names import shown_path

SERIES_SHOWN_MAX = 10  # of one operator
DEPTH_MAX = 20  # of what one operator holds


def prepare_explain(statement: Explain, context: QueryContext) -> Steps[Plan]:
    """Describe the query's plan. ANALYZE also runs the query and counts its rows; otherwise INTO writes nothing."""
    query = statement.query if statement.analyze else structs.replace(statement.query, into=())
    plan = yield from prepare_query(query, context)
    lines = [f"Columns: {', '.join(plan.header.columns)}", *_lines(plan.source, 0)]
    if statement.analyze:
        rows = 0
        while True:
            batch = yield from plan.fetch(SCAN_BATCH_ROWS)
            if not len(batch):
                break
            rows += len(batch)
        lines.append(f"Rows: {rows}")
    yield from plan.close()
    title = "Explain Analyze" if statement.analyze else "distribution plan"
    return table(statement, [(title, DataType.TEXT)], [(line,) for line in lines])


def counter_lines(counters: Mapping[str, int]) -> list[str]:
    """Format the response to `ReadCounters` as lines such as "Pages: 3 read, 97 skipped"."""
    by_subject: dict[str, list[str]] = {}
    for name, count in sorted(counters.items()):
        subject, _, outcome = name.partition("_")
        by_subject.setdefault(subject, []).append(f"{count} {outcome.replace('_', ' ')}")
    return [f"{subject.capitalize()}: {', '.join(counts)}" for subject, counts in by_subject.items()]


def _lines(operator: Operator, depth: int) -> Iterator[str]:
    name = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", type(operator).__name__.lstrip("_"))
    held = list(_held(vars(operator).values(), 0))
    series = list(dict.fromkeys(shown_path(one.path) for one in held if isinstance(one, SeriesInfo)))
    more = f" and {len(series) - SERIES_SHOWN_MAX} more" if len(series) > SERIES_SHOWN_MAX else ""
    yield "  " * depth + name + (f": {', '.join(series[:SERIES_SHOWN_MAX])}{more}" if series else "")
    for one in held:
        if isinstance(one, Operator) and depth < DEPTH_MAX:
            yield from _lines(one, depth + 1)


def _held(values: Any, depth: int) -> Iterator[Any]:
    """The operators and series in these values, and in lists and tuples among them."""
    for value in values:
        if isinstance(value, Operator | SeriesInfo):
            yield value
        elif isinstance(value, list | tuple) and depth < DEPTH_MAX:
            yield from _held(value, depth + 1)
