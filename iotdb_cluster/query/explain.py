"""EXPLAIN: formats the operator tree of a query as indented lines."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping

from msgspec import structs

from iotdb_cluster.common.limits import SCAN_BATCH_ROWS
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.metadata.show import table_plan
from iotdb_cluster.query.operators.basic import Operator
from iotdb_cluster.query.plan import QueryContext, QueryPlan
from iotdb_cluster.query.planner import prepare_query
from iotdb_cluster.query.requests import ReadCounters, Steps
from iotdb_cluster.sql.ast.queries import Explain


def prepare_explain(statement: Explain, context: QueryContext) -> Steps[QueryPlan]:
    """Plan an EXPLAIN. Only with ANALYZE is the query run, its reads counted and its INTO clause executed."""
    query = statement.query if statement.analyze else structs.replace(statement.query, into=())
    plan = yield from prepare_query(query, context)
    lines = [f"Columns: {', '.join(plan.header.columns)}"]
    lines += [f"Plan: {plan.description}"] if plan.description else []
    lines += _operator_lines(plan.source, 0)
    if statement.analyze:
        rows = 0
        while True:
            batch = yield from plan.fetch(SCAN_BATCH_ROWS)
            if not len(batch):
                break
            rows += len(batch)
        lines += [*counter_lines((yield ReadCounters())), f"Rows: {rows}"]
    yield from plan.close()
    title = "Explain Analyze" if statement.analyze else "distribution plan"
    return table_plan(statement, [(title, DataType.TEXT)], [(line,) for line in lines])


def counter_lines(counters: Mapping[str, int]) -> list[str]:
    """Format the response to `ReadCounters` as lines such as "Pages: 3 read, 97 skipped"."""
    by_subject: dict[str, list[str]] = {}
    for name, count in sorted(counters.items()):
        subject, _, outcome = name.partition("_")
        if subject == "path":
            by_subject.setdefault("read by", []).append(outcome)
        else:
            by_subject.setdefault(subject, []).append(f"{count} {outcome.replace('_', ' ')}")
    return [f"{subject.capitalize()}: {', '.join(counts)}" for subject, counts in by_subject.items()]


def _operator_lines(operator: Operator, depth: int) -> Iterator[str]:
    """Yield the lines for an operator and its inputs. Users see the class names, split into words."""
    name = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", type(operator).__name__.lstrip("_"))
    yield "  " * depth + name
    yield from (f"{'  ' * depth}  - {line}" for line in operator.details())
    for attribute in vars(operator).values():
        for source in attribute if isinstance(attribute, list | tuple) else (attribute,):
            if isinstance(source, Operator):
                yield from _operator_lines(source, depth + 1)
