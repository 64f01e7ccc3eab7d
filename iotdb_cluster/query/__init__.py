"""The query engine: turns a statement into result rows, without I/O.

`prepare(statement, context)` returns a `Plan` with a header, and rows on demand. Both are generators (`Steps`) that
yield the requests of `requests` and are sent the responses. `planner` builds plans from `expressions`, `functions` and
`operators`. Data groups serve the requests with `fragments` and `pushdown`; `codec` encodes them.
"""

from __future__ import annotations

from iotdb_cluster.query.errors import refuse
from iotdb_cluster.query.explain import prepare_explain
from iotdb_cluster.query.plan import Header, Plan, QueryContext, drive
from iotdb_cluster.query.planner import prepare_query
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.query.show import prepare_show
from iotdb_cluster.sql.ast.queries import Explain, Query
from iotdb_cluster.sql.ast.statements import Statement

__all__ = ["Header", "Plan", "QueryContext", "Steps", "drive", "is_planned", "prepare"]


def prepare(statement: Statement, context: QueryContext) -> Steps[Plan]:
    """The plan of SELECT, SHOW or COUNT. Raises CallerError with the code and text that clients expect."""
    if isinstance(statement, Explain):
        return (yield from prepare_explain(statement, context))
    if isinstance(statement, Query):
        return (yield from prepare_query(statement, context))
    steps = prepare_show(statement, context)
    if steps is None:
        raise refuse(f"{statement.operation} is not a query that is planned here")
    return (yield from steps)


def is_planned(statement: Statement) -> bool:
    """Whether `prepare` takes it: SELECT, and SHOW and COUNT of all kinds; LIST of users and roles is not here."""
    return isinstance(statement, Query | Explain) or statement.operation in ("SHOW", "SHOW_MERGE_STATUS")
