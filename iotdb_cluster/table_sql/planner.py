"""Turns the text of a query into what DuckDB and the scans run: it parses, binds, optimizes and generates."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.table_sql.bind.hidden_rows import guard_hidden_rows
from iotdb_cluster.table_sql.bind.queries import BoundQuery, TableName, bind_query
from iotdb_cluster.table_sql.bind.scopes import Workspace
from iotdb_cluster.table_sql.bind.warnings.counter_ranges import check_counter_ranges
from iotdb_cluster.table_sql.bind.warnings.dated_tables import check_dated_joins
from iotdb_cluster.table_sql.bind.warnings.readings import check_readings
from iotdb_cluster.table_sql.errors import too_complex
from iotdb_cluster.table_sql.expressions.system_access import PythonFunction
from iotdb_cluster.table_sql.expressions.times import Calendar
from iotdb_cluster.table_sql.expressions.types import Type, client_type
from iotdb_cluster.table_sql.expressions.variables import (
    Late,
    Variable,
    derive,
    late_dict,
    late_record,
    late_tuple,
    pinned,
)
from iotdb_cluster.table_sql.generate.expressions import expression_sql
from iotdb_cluster.table_sql.generate.fragments import fragment_of
from iotdb_cluster.table_sql.generate.outline import outline
from iotdb_cluster.table_sql.generate.queries import StagedSql, probe_sql, query_sql, staged_sql
from iotdb_cluster.table_sql.optimize.rules import RULES, Rule
from iotdb_cluster.table_sql.parse.literals import QueryText
from iotdb_cluster.table_sql.parse.parser import parse
from iotdb_cluster.table_sql.plan.operators import DirectPlan
from iotdb_cluster.table_sql.plan.programs import TableProgram
from iotdb_cluster.table_sql.plan.query import NO_FALLBACKS, Fallbacks, Probe, QueryPlan
from iotdb_cluster.table_sql.plan.scans import ScanPlan
from iotdb_cluster.tables.catalog import Table

type PlanExtension = Callable[[Workspace, BoundQuery], BoundQuery]
"""Changes what a bound query computes, before any rule runs. Its identity is part of the key of a cached plan."""


@dataclass(frozen=True, slots=True)
class Translation:
    """A query that is ready to run. If it `is_reusable`, it depends on no state of the session or catalog but `tables`.

    `columns` have the nearest types that can be stored, and `types` the exact ones. `scans` have their fragments, and
    only the columns that `sql` reads. `probes` have their SQL. It does not refer to the tree of the plan, through
    which a cached translation would keep the session that made it.
    """

    statement: QueryText
    calendar: Calendar
    sql: str
    code_chars: int  # this and the next two are those of `QuerySql`
    vector_count: int
    regions: frozenset[str]
    columns: Sequence[tuple[str, ClientType]]
    types: Sequence[Type]
    parameter_types: Mapping[int, Type]  # those that were inferred while the query was described
    scans: Sequence[ScanPlan]
    probes: Mapping[Probe, str]
    staged: StagedSql | None  # replaces `sql` for large inputs
    tables: Mapping[TableName, Table]
    direct: DirectPlan | None
    program: TableProgram | None
    operations: Sequence[str]
    outline: Sequence[str]
    used_column_count: int
    is_reusable: bool
    python_functions: Mapping[str, PythonFunction]
    warnings: tuple[WarningText, ...]


def translate(
    workspace: Workspace,
    lookup: Callable[[str | None, str], Table],
    rules: Sequence[Rule] = RULES,
    fallbacks: Fallbacks = NO_FALLBACKS,
    extension: PlanExtension | None = None,
) -> Translation:
    """Plan the workspace's statement. Raises CallerError."""
    return pinned(late_translation(workspace, workspace.statement, lookup, rules, fallbacks, extension))


def late_translation(
    workspace: Workspace,
    executed: Late[QueryText],
    lookup: Callable[[str | None, str], Table],
    rules: Sequence[Rule],
    fallbacks: Fallbacks,
    extension: PlanExtension | None,
) -> Late[Translation]:
    """Plan a statement whose literals may be variables. `executed` has their values. Raises CallerError."""
    try:
        query = bind_query(workspace, parse(workspace.statement), lookup)
        check_readings(workspace, query.plan)
        check_dated_joins(workspace, query.plan)
        plan, labels, tables = query if extension is None else extension(workspace, query)
        guard_hidden_rows(workspace, plan)
        check_counter_ranges(workspace, plan)
        plan.fallbacks = fallbacks
        for rule in rules if workspace.pushdown else ():
            rule(plan)
        return _generate(workspace, executed, plan, labels, tables)
    except RecursionError:
        raise too_complex() from None
    except CallerError as error:
        error.message = workspace.dialect.message(error.message)
        raise


def _generate(
    workspace: Workspace,
    executed: Late[QueryText],
    plan: QueryPlan,
    labels: Sequence[str],
    tables: Mapping[TableName, Table],
) -> Late[Translation]:
    sql = query_sql(plan)
    used = plan.used_columns()
    types = [value.type for value in plan.results]
    views = workspace.statement.views
    return late_record(
        Translation,
        statement=late_record(_with_views, executed=executed, views=views) if views else executed,
        calendar=workspace.calendar,
        sql=sql.text,
        code_chars=sql.code_chars,
        vector_count=sql.vector_count,
        regions=sql.regions,
        columns=[(label, client_type(kind)) for label, kind in zip(labels, types, strict=True)],
        types=types,
        parameter_types=workspace.rules.parameter_types,
        scans=late_tuple(_finished_scan(scan, used, workspace) for scan in plan.scans()),
        probes=late_dict({probe: probe_sql(plan, probe) for probe in plan.probes}),
        staged=staged_sql(plan),
        tables=tables,
        direct=plan.direct,
        program=None if workspace.statement.explain else _finished_program(plan),
        operations=plan.operations(),
        outline=list(outline(plan)) if workspace.statement.explain else (),
        used_column_count=len(used),
        is_reusable=not (workspace.uses_session or workspace.rules.system.is_used),
        python_functions=workspace.rules.system.functions,
        warnings=tuple(workspace.warnings.texts),
    )


def _with_views(executed: QueryText, views: tuple[QueryText, ...]) -> QueryText:
    return replace(executed, views=views)


def _finished_program(plan: QueryPlan) -> Late[TableProgram] | None:
    """Return a plan's program with the generated SQL of its tests of devices."""
    if plan.program is None or not plan.program_tests:
        return plan.program
    tests = late_tuple(map(expression_sql, plan.program_tests))
    return derive(lambda program, sql: program._replace(device_tests=sql), plan.program, tests)


def _finished_scan(scan: ScanPlan, used: Collection[str], workspace: Workspace) -> Late[ScanPlan]:
    """Return a scan with only the `used` columns, its generated SQL, and values in place of its variables."""
    columns = {name: column for name, column in scan.columns.items() if name in used}
    tests = (late_record(replace, test, sql=expression_sql(test.condition.sql)) for test in scan.device_tests)
    finished = scan.changed(
        columns=columns,
        device_tests=late_tuple(tests),
        bounds=late_dict(scan.bounds),
        patterns=late_dict(scan.patterns),
        fragment=fragment_of(scan, columns, workspace.statement),
    )
    variables = {name: value for name, value in vars(finished).items() if isinstance(value, Variable)}
    return late_record(finished.changed, **variables)
