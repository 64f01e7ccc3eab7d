"""The planner of SELECT for all client versions: `prepare_query(query, context)` returns the plan.

After the `checks`, one of `by_time`, `devices`, `last`, `tags` and `into` plans the statement. `series` has the general
plan, series by series; `matching`, `levels`, `wide` and the `device_*` modules plan many devices by measurement set.
"""

from dataclasses import replace

from msgspec import structs

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.dialects.queries import QueryOptions
from iotdb_cluster.query.expressions.values import SEMANTIC_ERROR, refuse
from iotdb_cluster.query.plan import Header, Plan, QueryContext
from iotdb_cluster.query.planner.by_time import prepare_by_time
from iotdb_cluster.query.planner.checks import check_query, computes_on_time, operation_of
from iotdb_cluster.query.planner.devices import prepare_by_device
from iotdb_cluster.query.planner.into import prepare_into
from iotdb_cluster.query.planner.last import prepare_last
from iotdb_cluster.query.planner.newer_syntax import dialect_for
from iotdb_cluster.query.planner.tags import prepare_by_tags
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.sql.ast.expressions import Untyped, has_paths
from iotdb_cluster.sql.ast.queries import Query

__all__ = ["prepare_query"]


def prepare_query(query: Query, context: QueryContext) -> Steps[Plan]:
    """Raises CallerError with the codes and messages of the client's dialect."""
    if (dialect := dialect_for(query, context.dialect)) is not context.dialect:
        context = replace(context, dialect=dialect)
    options = dialect.query
    if query.stored and 0 < sum(len(target.names) for target in query.into) < len(query.items):
        # It was created when expressions of the time alone gave no column, so it has no targets for them.
        items = tuple(item for item in query.items if not computes_on_time(item.expression))
        query = structs.replace(query, items=items)
    try:
        check_query(query, options)
        if query.into:
            return (yield from prepare_into(query, context, prepare_query))
        if options.untyped_literals and query.where is not None and has_paths(query.where):
            query = structs.replace(query, where=Untyped(query.where))
        if query.last:
            plan = yield from prepare_last(query, context)
        elif query.by_device:
            plan = yield from prepare_by_device(query, context)
        elif query.tags:
            plan = yield from prepare_by_tags(query, context)
        else:
            plan = yield from prepare_by_time(query, context)
    except CallerError as error:
        if error.detailed_code != SEMANTIC_ERROR or error.message.startswith(options.error_prefix):
            raise
        raise _reworded(error, options) from None
    if options.detailed_header:
        plan.header = _detailed(plan.header, query)
    return plan


def _reworded(error: CallerError, options: QueryOptions) -> CallerError:
    message = next((text for start, text in options.error_texts if error.message.startswith(start)), error.message)
    return refuse(options.error_prefix + message)


def _detailed(header: Header, query: Query) -> Header:
    operation, name_index = operation_of(query), None
    if not (query.last or query.by_device or query.levels):
        name_index = {name: position for position, name in enumerate(dict.fromkeys(header.columns))}
    return replace(
        header,
        operation=operation,
        ignore_time=header.ignore_time or operation == "AGGREGATION",
        name_index=name_index,
        non_align=query.disable_align,
    )
