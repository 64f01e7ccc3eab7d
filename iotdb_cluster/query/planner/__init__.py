"""The planner of SELECT for all client versions: `prepare_query(query, context)` returns the plan.

After the `checks`, `choice` matches the paths and chooses a plan. `series` has the general one; `levels`, `wide`,
`last` and `devices` plan many devices by measurement set. `compiler` checks the types of expressions and compiles them.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Any, cast

from msgspec import structs

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.dialects.queries import QueryOptions
from iotdb_cluster.query.expressions.values import SEMANTIC_ERROR, invalid_query
from iotdb_cluster.query.plan import PlanHeader, QueryContext, QueryPlan
from iotdb_cluster.query.planner.checks import check_query, computes_on_time, operation_of
from iotdb_cluster.query.planner.choice import PlanKind, choose_plan, dialect_for, match_paths
from iotdb_cluster.query.planner.devices import prepare_by_device
from iotdb_cluster.query.planner.into import prepare_into
from iotdb_cluster.query.planner.last import check_last, plan_last
from iotdb_cluster.query.planner.levels import plan_by_level
from iotdb_cluster.query.planner.matching import DeviceMatch
from iotdb_cluster.query.planner.series import plan_by_time
from iotdb_cluster.query.planner.tags import plan_by_tags
from iotdb_cluster.query.planner.wide import plan_wide
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.sql.ast.expressions import Untyped, has_paths
from iotdb_cluster.sql.ast.queries import Query

__all__ = ["prepare_query"]

_PLANNERS: dict[PlanKind, Callable[[Query, QueryContext, Any], QueryPlan]] = {
    PlanKind.SERIES: plan_by_time,
    PlanKind.WIDE: plan_wide,
    PlanKind.LEVELS: plan_by_level,
    PlanKind.TAGS: plan_by_tags,
    PlanKind.LAST: plan_last,
}


def prepare_query(query: Query, context: QueryContext) -> Steps[QueryPlan]:
    """Check and plan a SELECT. Raises CallerError with the codes and messages of the client's dialect."""
    if (dialect := dialect_for(query, context.dialect)) is not context.dialect:
        context = replace(context, dialect=dialect)
    options = dialect.query
    if query.stored and 0 < sum(len(target.names) for target in query.into) < len(query.items):
        # The stored query dates from when time-only expressions gave no column, so it has no targets for them.
        items = tuple(item for item in query.items if not computes_on_time(item.expression))
        query = structs.replace(query, items=items)
    try:
        check_query(query, options)
        if query.into:
            return (yield from prepare_into(query, context, prepare_query))
        if options.untyped_literals and query.where is not None and has_paths(query.where):
            query = structs.replace(query, where=Untyped(query.where))
        if query.last:
            check_last(query)
        kind, match = choose_plan(query, context, (yield from match_paths(query, context)))
        if kind is PlanKind.DEVICES:
            plan = yield from prepare_by_device(query, context, cast(DeviceMatch, match))
        else:
            plan = _PLANNERS[kind](query, context, match)
        plan.description = kind.value
    except CallerError as error:
        if error.detailed_code != SEMANTIC_ERROR or error.message.startswith(options.error_prefix):
            raise
        raise _translate_error(error, options) from None
    if options.detailed_header:
        plan.header = _legacy_header(plan.header, query)
    return plan


def _translate_error(error: CallerError, options: QueryOptions) -> CallerError:
    message = next((text for start, text in options.error_messages if error.message.startswith(start)), error.message)
    return invalid_query(options.error_prefix + message)


def _legacy_header(header: PlanHeader, query: Query) -> PlanHeader:
    has_name_index = not (query.last or query.by_device or query.levels)
    return header.with_legacy_fields(operation_of(query), has_name_index, query.disable_align)
