"""Describes an import plan to the user before anything is written."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from itertools import islice

from iotdb_cluster.cli.import_export.files.convert import convert_part
from iotdb_cluster.cli.import_export.files.headers import parse_header
from iotdb_cluster.cli.import_export.files.plan import ImportPlan, SeriesLookup
from iotdb_cluster.cli.import_export.files.tags import TagKey
from iotdb_cluster.common.precision import PER_SECOND
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.common.wording import count_of
from iotdb_cluster.sql.names import display_path

SERIES_SHOWN_MAX = 40
_SHOWN_VALUES = 3
_SHOWN_CHARS = 24


def format_utc_time(time: int, precision: str) -> str:
    """Format a timestamp as ISO 8601 in UTC, or as a number if it is outside the range of `datetime`."""
    ticks_per_second = PER_SECOND[precision]
    try:
        utc_time = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(seconds=time // ticks_per_second)
    except OverflowError:
        return str(time)
    fraction = f".{time % ticks_per_second:0{len(str(ticks_per_second)) - 1}}" if time % ticks_per_second else ""
    return f"{utc_time:%Y-%m-%dT%H:%M:%S}{fraction}Z"


def describe_plan(plan: ImportPlan, series_lookup: SeriesLookup) -> list[str]:
    """Return lines that show the time, the tags, each series with its type and first values, and unused columns."""
    names, format_notes = plan.layout.names, list(plan.table.format_notes)
    if any(target.cell_format.decimal == "," for target in plan.targets):
        format_notes.append("with decimal commas")
    tablets = convert_part(plan, next(plan.parts()).head(), series_lookup).tablets
    lines = [f"{plan.source.title}: {count_of(plan.rows, 'rows')}, {', '.join(format_notes)}"]
    lines += () if plan.is_undated else _describe_times(plan)
    if (tally := plan.table.lines()) is not None:
        lines += tally.describe()
    lines += _describe_tags(plan)
    values = {
        (tablet.device, name): column[:_SHOWN_VALUES].tolist()
        for tablet in tablets
        for name, column in zip(tablet.shape.measurements, tablet.columns, strict=True)
    }
    precision = plan.time_reader.rule.precision
    keys: Iterable[TagKey] = plan.keys
    if plan.target_table is not None:
        keys = {plan.layout_key(key): key for key in keys}.values()
    series = (destination for key in keys for destination in plan.destinations(key, series_lookup) or ())
    for destination in islice(series, SERIES_SHOWN_MAX):
        index, device, measurement, data_type = destination
        target, path = plan.targets[index], plan.display_name(destination)
        cells = ", ".join(_format_cell(cell, data_type, precision) for cell in values.get((device, measurement), ()))
        unit = f" (without {target.cell_format.unit})" if target.cell_format.unit else ""
        if target.cell_format.has_hemispheres:
            unit = " (south and west are negative)"
        if data_type in (ClientType.TEXT, ClientType.STRING):
            unit = ""
        is_renamed = plan.tags.quantity is None and not path.endswith(parse_header(target.header).text)
        lines.append(f"  {path} {data_type.name}{unit}: {cells}{f'  <- {target.header}' if is_renamed else ''}")
    if more := sum(1 for _ in series):
        lines.append(f"  ... and {more:,} more")
    created = () if plan.target_table is None else plan.target_table.columns
    unused = {
        **plan.redundant,
        **dict.fromkeys(plan.excluded, "excluded by --rename"),
        **{
            target.column_index: "no values"
            for target in plan.targets
            if target.data_type is None and target.measurement not in created
        },
    }
    return lines + [
        f"  skipped: {names[column_index] or f'column {column_index + 1}'}, {reason}"
        for column_index, reason in unused.items()
    ]


def _describe_times(plan: ImportPlan) -> list[str]:
    reader = plan.time_reader
    first = min(summary.min_time for summary in plan.keys.values())
    last = max(summary.max_time for summary in plan.keys.values())
    period = " to ".join(format_utc_time(time, reader.rule.precision) for time in (first, last))
    zone = f", read in {plan.zone_name}" if plan.zone_name else ""
    columns = zip(reader.columns.indexes, reader.columns.names, strict=True)
    names = " and ".join(name or f"column {index + 1}" for index, name in columns)
    lines = [f"  time: {names}{zone}: {period if first <= last else 'no valid time'}"]
    if (choice := reader.order_choice) is not None and choice.example:
        lines.append(f"  dates: {choice.example} is read with the {choice.order.name.lower()} first")
    if reader.counted_days:
        lines.append(f"  hours: counted from midnight on {', '.join(reader.counted_days)}, when the clocks change")
    return lines


def _describe_tags(plan: ImportPlan) -> list[str]:
    names = plan.layout.names
    lines = []
    if plan.target_table is not None:
        tags = [
            *(f"{name} = {value!r}" for name, value in plan.target_table.name_tags.items()),
            *plan.target_table.tags,
        ]
        kind = "table"
        if plan.time_reader.options.reference:
            kind = f"{'undated' if plan.is_undated else 'dated'} reference table"
        lines.append(
            f"  {kind}: {plan.target_table.database}.{plan.target_table.name}; tags: {', '.join(tags) or 'none'}"
        )
        if (found := plan.target_table.found_tag) and found.name in plan.target_table.tags:
            lines.append(
                f"  tag: {found.name}, the only text column with recurring values that tells rows of equal time apart "
                f"(rows that repeat a time: {found.repeats:,} of the {found.rows:,} examined)"
            )
    elif plan.tags.devices:
        columns = ", ".join(names[column_index] for column_index in plan.tags.devices)
        lines.append(f"  device: from {columns}, below {display_path(plan.prefix)} unless it is a path")
    if plan.tags.quantity is not None:
        lines.append(f"  measurement: from {names[plan.tags.quantity]}")
    return lines


def _format_cell(cell: object, data_type: ClientType, precision: str) -> str:
    if cell is None:
        return "no value"
    if data_type is ClientType.TIMESTAMP and isinstance(cell, int):
        return format_utc_time(cell, precision)
    text = str(cell)
    if isinstance(cell, bytes):
        text = (
            f"0x{cell.hex()}"
            if data_type is ClientType.BLOB
            else " ".join(cell.decode("utf-8", "replace").splitlines())
        )
    elif data_type is ClientType.DATE:
        text = f"{text[:4]}-{text[4:6]}-{text[6:]}"
    return text if len(text) <= _SHOWN_CHARS else text[:_SHOWN_CHARS] + "..."
