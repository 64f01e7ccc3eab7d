"""Translates the table function HOLD into a scan that returns spans."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from sqlglot import exp

from iotdb_cluster.common.time_units import DAY_US, SECOND_US
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.table_sql.bind.expressions import SqlCompiler
from iotdb_cluster.table_sql.bind.hold.calls import Weight, span_column
from iotdb_cluster.table_sql.bind.scopes import ColumnScope, Relation, RelationField, Workspace, only_field
from iotdb_cluster.table_sql.bind.temporal.binning import offset_micros, window_width
from iotdb_cluster.table_sql.errors import shorten
from iotdb_cluster.table_sql.expressions.temporal.arguments import time_argument, zone_argument
from iotdb_cluster.table_sql.expressions.temporal.bins import MONDAY_US, YEAR_2000_US, Bins, bucket_bins
from iotdb_cluster.table_sql.expressions.temporal.conversions import duration_from, micros_of, to_local
from iotdb_cluster.table_sql.expressions.temporal.zones import fixed_offset
from iotdb_cluster.table_sql.expressions.tree import ColumnRef
from iotdb_cluster.table_sql.expressions.types import DOUBLE, DURATION, INTERVAL, NUMBERS, TIMESTAMP
from iotdb_cluster.table_sql.expressions.values import column_value
from iotdb_cluster.table_sql.parse.parser import WindowTable, named_arguments
from iotdb_cluster.table_sql.plan.held_spans import TIME_MAX, HeldSpans, Method, SpanColumn, SpanPart, Track, time_limit
from iotdb_cluster.table_sql.plan.nodes import TableRead
from iotdb_cluster.table_sql.plan.scans import ScanPlan
from iotdb_cluster.tables.catalog import Category
from iotdb_cluster.tables.errors import semantic_error

SIZE_YEARS_MAX = 10
_PARAMETERS = ("data", "size", "max_age", "linear", "timezone", "offset", "origin", "prefix")


def is_hold(node: object) -> bool:
    return isinstance(node, WindowTable) and node.name.lower() == "hold"


def hold_table(node: WindowTable, compiler: SqlCompiler, table: Callable[[exp.Expr], Relation]) -> Relation:
    """Translate a call of HOLD. `table` translates its DATA argument."""
    arguments = named_arguments(node, _PARAMETERS)
    if (data := arguments.get("data")) is None:
        raise semantic_error("HOLD needs the argument DATA")
    if data.args["partition_by"] or data.expressions:
        raise semantic_error("HOLD follows each device through time, so it takes neither PARTITION BY nor ORDER BY")
    source = table(data.this)
    if not isinstance(source.node, TableRead) or not source.node.scan.is_stored:
        raise semantic_error(
            "the DATA of HOLD must be a table, a view over the tree or a materialized view: filter and compute in the "
            "query over HOLD"
        )

    workspace = compiler.workspace
    scan = source.node.scan
    if scan.table.is_undated:
        raise semantic_error(f"'{scan.table.full_name}' has no times, so it needs no HOLD: JOIN it by its tags")
    compiler = replace(compiler, scope=ColumnScope(source.fields), clause="HOLD", subquery=None)
    bins = _windows(compiler, arguments, scan)
    form = scan.form = HeldSpans(bins, _max_age(compiler, arguments.get("max_age")), workspace.calendar.per_second)
    limit = time_limit(bins)
    scan.narrow(-limit, limit)

    linear = _linear_fields(compiler, arguments.get("linear"), scan)
    form.columns[scan.time] = SpanColumn(SpanPart.START)
    for name, column in scan.columns.items():
        if column.category is Category.FIELD:
            method = Method.LINEAR if name in linear else Method.PREVIOUS
            form.columns[name] = SpanColumn(SpanPart.VALUE, Track(column.name, method))
    held = [
        replace(field, value=column_value(field.value.name, DOUBLE)) if field.value.name in linear else field
        for field in source.fields
    ]
    added = _added_fields(workspace, scan, form, held, _prefix(compiler, arguments.get("prefix")))

    seconds = form.name_of(SpanPart.SECONDS)
    workspace.span_weights.update({name: seconds for name, column in form.columns.items() if column.track})
    workspace.span_weights[seconds] = workspace.span_weights[form.name_of(SpanPart.END)] = Weight.INCLUDED
    if bins is not None:
        workspace.time_keys.bins[ColumnRef(form.name_of(SpanPart.WINDOW_START))] = bins
    return replace(source, fields=[*added, *held])


def _windows(compiler: SqlCompiler, arguments: Mapping[str, exp.Expr], scan: ScanPlan) -> Bins | None:
    """Return the windows of `time_bucket` in the given zone, or else in the session's."""
    options = {name: compiler.value(arguments[name]) for name in ("timezone", "offset", "origin") if name in arguments}
    if "size" not in arguments:
        if options:
            raise semantic_error(f"the {next(iter(options)).upper()} of HOLD places its windows, so it needs a SIZE")
        return None
    months, micros = window_width(compiler, arguments["size"], "HOLD")
    if months > 12 * SIZE_YEARS_MAX or micros > SIZE_YEARS_MAX * 366 * DAY_US:
        raise semantic_error(f"the SIZE of HOLD may be at most {SIZE_YEARS_MAX} years")

    rules = compiler.rules
    calendar = zone_argument(options["timezone"], rules) if "timezone" in options else rules.calendar
    origin = YEAR_2000_US if months else MONDAY_US
    if "origin" in options:
        if "timezone" in options:  # a literal would be read in the session's zone
            raise semantic_error(
                "with a TIMEZONE, shift the windows of HOLD by an OFFSET such as '6 hours', not ORIGIN"
            )
        if not (start := time_argument(options["origin"], rules, "HOLD")).is_constant:
            raise semantic_error("the ORIGIN of HOLD must be a constant time")
        origin = to_local(start, calendar).constant
    if "offset" in options:
        origin += offset_micros(options["offset"], rules, "HOLD")
    if abs(origin) > TIME_MAX:
        raise semantic_error("the ORIGIN or OFFSET of HOLD is out of range")
    if micros.denominator > 1 or any(length * calendar.per_second % SECOND_US for length in (int(micros), origin)):
        raise semantic_error(f"the windows of HOLD must start at whole {'ms' if calendar.precision == 'ms' else 'us'}")

    bins = Bins(calendar, ColumnRef(scan.time), months, origin=origin, span_us=int(micros))
    return (bucket_bins(bins) if fixed_offset(calendar.zone) is None else bins).simplified()


def _max_age(compiler: SqlCompiler, node: exp.Expr | None) -> int | None:
    if node is None:
        return None
    calendar = compiler.workspace.calendar
    given = age = compiler.value_or_months(node)
    if isinstance(age.constant, str):
        age = compiler.rules.cast(age, INTERVAL)
    if given.placeholder:  # the query is only described
        return None
    if age.type is INTERVAL and age.is_constant and not age.constant.months:
        age = duration_from(micros_of(age, calendar), calendar)
    if age.type is not DURATION or not age.is_constant or age.months or age.constant <= 0:
        raise semantic_error("the MAX_AGE of HOLD must be a positive duration without months, such as '3 days'")
    return min(int(age.constant), TIME_MAX)


def _linear_fields(compiler: SqlCompiler, node: exp.Expr | None, scan: ScanPlan) -> set[str]:
    """Return the columns that the argument LINEAR lists."""
    listed = [] if node is None else node.expressions if isinstance(node, exp.Tuple) else [node]
    values = list(map(compiler.value, listed))
    if not all(scan.category_of(value.name) is Category.FIELD and value.type in NUMBERS for value in values):
        raise semantic_error("the LINEAR of HOLD takes numeric fields, as in LINEAR => kw or LINEAR => (kw, temp)")
    return {value.name for value in values}


def _prefix(compiler: SqlCompiler, node: exp.Expr | None) -> str:
    prefix = "" if node is None else compiler.value(node).constant
    if not isinstance(prefix, str):
        raise semantic_error("the PREFIX of HOLD must be a constant string, such as 'held_'")
    return prefix.lower()


def _added_fields(
    workspace: Workspace, scan: ScanPlan, form: HeldSpans, held: Sequence[RelationField], prefix: str
) -> list[RelationField]:
    """Return the columns that precede the table's. Raises CallerError if a name would occur twice."""
    windows = {"window_start": SpanPart.WINDOW_START, "window_end": SpanPart.WINDOW_END} if form.bins else {}
    columns: list[tuple[str, SpanColumn, ClientType]] = [
        *((label, SpanColumn(part), TIMESTAMP) for label, part in windows.items()),
        ("seconds", SpanColumn(SpanPart.SECONDS), DOUBLE),
        ("span_end", SpanColumn(SpanPart.END), TIMESTAMP),
    ]
    for field in held:
        column = form.columns.get(field.value.name)
        if column is not None and column.track is not None and column.track.method is Method.LINEAR:
            columns.append((f"{field.label}_start", SpanColumn(SpanPart.START_VALUE, column.track), DOUBLE))
            columns.append((f"{field.label}_end", SpanColumn(SpanPart.END_VALUE, column.track), DOUBLE))

    fields = []
    for label, contents, kind in columns:
        if only_field(held, prefix + label) is not None:
            raise semantic_error(
                f"HOLD adds a column '{shorten(prefix + label)}', which the table already has: rename the added "
                "columns with an argument such as PREFIX => 'held_'",
                "42701",
            )
        value = span_column(workspace, scan, form, contents, kind)
        fields.append(RelationField(prefix + label, value, held[0].qualifier))
    return fields
