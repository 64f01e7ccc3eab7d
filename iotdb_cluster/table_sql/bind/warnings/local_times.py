"""Warns about expressions that seem to follow the local clock, but do not."""

from __future__ import annotations

from sqlglot import exp

from iotdb_cluster.common.time_units import DAY_US, HOUR_US, SECOND_US
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.table_sql.bind.constants import literal_of
from iotdb_cluster.table_sql.bind.scopes import Workspace
from iotdb_cluster.table_sql.expressions.quoted_literals import is_wall_clock_time
from iotdb_cluster.table_sql.expressions.temporal.zones import offset_at
from iotdb_cluster.table_sql.expressions.types import TIMESTAMP
from iotdb_cluster.table_sql.expressions.values import SqlValue
from iotdb_cluster.table_sql.expressions.variables import assume
from iotdb_cluster.table_sql.parse.literals import string_content
from iotdb_cluster.table_sql.parse.parser import Conversion

_SAMPLE_TIMES_S = (1_736_900_000, 1_752_500_000)  # in January and July; the current time would be part of a plan's key


def check_fixed_windows(workspace: Workspace, width_us: int, *, has_origin: bool) -> None:
    """Warn if the windows of `date_bin` look like local days or shifts, but are not those in the session's zone."""
    if width_us <= HOUR_US or width_us % HOUR_US or (width_us % DAY_US and DAY_US % width_us):
        return
    offsets = {offset_at(workspace.calendar.zone, seconds * SECOND_US) for seconds in _SAMPLE_TIMES_S}
    if has_origin and len(offsets) > 1:
        workspace.warnings.add(
            WarningText(
                "date_bin ignores clock changes, after which its windows start at another local time. For local shifts "
                "or days, use time_bucket(width, time, zone, offset); see docs/recipes.md#totals-by-shift."
            )
        )
    elif not has_origin and not width_us % DAY_US and any(offsets):
        workspace.warnings.add(
            WarningText(
                "The days of date_bin start at midnight in UTC, not in the session's time zone. Use "
                "date_trunc('day', time), or time_bucket(width, time, zone); for counters, see "
                "docs/recipes.md#daily-energy."
            )
        )


def note_series(workspace: Workspace, start: exp.Expr, column: SqlValue) -> None:
    """Note a series of instants whose start would make it one of wall-clock times on the PostgreSQL port."""
    if column.type is not TIMESTAMP or workspace.rules.conventions.has_wall_clock_literals:
        return
    literal = literal_of(start, workspace)
    is_cast = isinstance(start, Conversion) and start.args["to"] == "TIMESTAMP"
    if is_cast or (literal is not None and literal.kind == "typed" and assume(_is_zoneless, literal.source)):
        workspace.warnings.zoneless_series.add(column.name)


def _is_zoneless(literal: str) -> bool:
    return literal.partition("'")[0].strip().upper() == "TIMESTAMP" and is_wall_clock_time(string_content(literal))


def check_zone_operand(workspace: Workspace, value: SqlValue) -> None:
    """Warn if AT TIME ZONE converts a time of such a series, which it does in the opposite direction on that port."""
    if value.type is TIMESTAMP and not workspace.warnings.zoneless_series.isdisjoint(value.sql.columns):
        workspace.warnings.add(
            WarningText(
                "In a table session, a series of TIMESTAMP values has instants, so AT TIME ZONE does not make local "
                "shifts of them. Use HOLD or time_bucket with a zone; see docs/recipes.md#states-by-shift."
            )
        )
