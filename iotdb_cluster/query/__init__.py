"""The query engine: turns a statement into result rows, without I/O.

`prepare(statement, context)` returns a `QueryPlan`, which has a header and produces rows on demand. Planning and
fetching are generators (`Steps`): they yield the requests defined in `requests` and are sent the responses.

* `planner` builds the plan of a SELECT from `expressions`, `functions` and `operators`.
* `metadata` plans SHOW and COUNT statements and evaluates schema requests.
* `devices` and `aggregation` define device sets, pages of rows, windows and aggregation states.
* `shard_reads` executes point requests at a data group, and `codec` encodes them for the network.
"""

from __future__ import annotations

from iotdb_cluster.query.errors import query_error
from iotdb_cluster.query.explain import prepare_explain
from iotdb_cluster.query.metadata.show import prepare_show
from iotdb_cluster.query.plan import PlanHeader, QueryContext, QueryPlan, drive
from iotdb_cluster.query.planner import prepare_query
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.sql.ast.queries import Explain, Query
from iotdb_cluster.sql.ast.statements import Statement

__all__ = ["PlanHeader", "QueryContext", "QueryPlan", "Steps", "drive", "is_planned", "prepare"]


def prepare(statement: Statement, context: QueryContext) -> Steps[QueryPlan]:
    """Plan a SELECT, EXPLAIN, SHOW or COUNT. Raises CallerError with the code and message that clients expect."""
    if isinstance(statement, Explain):
        return (yield from prepare_explain(statement, context))
    if isinstance(statement, Query):
        return (yield from prepare_query(statement, context))
    steps = prepare_show(statement, context)
    if steps is None:
        raise query_error(f"{statement.operation} is not supported by the query planner")
    return (yield from steps)


def is_planned(statement: Statement) -> bool:
    """Return whether `prepare` accepts the statement: SELECT, EXPLAIN, SHOW and COUNT, but not LIST."""
    return isinstance(statement, Query | Explain) or statement.operation in ("SHOW", "SHOW_MERGE_STATUS")
