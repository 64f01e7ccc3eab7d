"""Describes an import plan to the user before anything is written."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from itertools import islice

from iotdb_cluster.cli.import_export.files.convert import converted
from iotdb_cluster.cli.import_export.files.names import named
from iotdb_cluster.cli.import_export.files.plan import Known, Plan
from iotdb_cluster.cli.import_export.files.tags import Key
from iotdb_cluster.common.columns import ClientType
from iotdb_cluster.common.precision import PER_SECOND
from iotdb_cluster.sql.names import shown_path

SERIES_SHOWN_MAX = 40
_SHOWN_VALUES = 3
_SHOWN_CHARS = 24


def time_text(time: int, precision: str) -> str:
    """Format a timestamp as ISO 8601 in UTC, or as a number if it is outside the range of `datetime`."""
    per = PER_SECOND[precision]
    try:
        moment = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(seconds=time // per)
    except OverflowError:
        return str(time)
    fraction = f".{time % per:0{len(str(per)) - 1}}" if time % per else ""
    return f"{moment:%Y-%m-%dT%H:%M:%S}{fraction}Z"


def describe(plan: Plan, known: Known) -> list[str]:
    """Return lines that show the time, the tags, each series with its type and first values, and unused columns."""
    names, how = plan.layout.names, list(plan.table.how)
    if any(target.reading.decimal == "," for target in plan.targets):
        how.append("with decimal commas")
    tablets = converted(plan, next(plan.parts()).head(), known).tablets
    times = [time_text(int(time), plan.clock.rule.precision) for tablet in tablets[:1] for time in tablet.times[:2]]
    zone = f", read in {plan.zone_name}" if plan.zone_name else ""
    lines = [
        f"{plan.source.title}: {plan.rows:,} rows, {', '.join(how)}",
        f"  time: {' and '.join(plan.clock.columns.names)}{zone}: {', '.join(times)} ...",
    ]
    if plan.into is not None:
        tags = [*(f"{name} = {value!r}" for name, value in plan.into.name_tags.items()), *plan.into.tags]
        lines.append(f"  table: {plan.into.database}.{plan.into.name}; tags: {', '.join(tags) or 'none'}")
    elif plan.tags.devices:
        columns = ", ".join(names[place] for place in plan.tags.devices)
        lines.append(f"  device: from {columns}, below {shown_path(plan.prefix)} unless it is a path")
    if plan.tags.quantity is not None:
        lines.append(f"  measurement: from {names[plan.tags.quantity]}")
    values = {
        (tablet.device, name): column[:_SHOWN_VALUES].tolist()
        for tablet in tablets
        for name, column in zip(tablet.shape.measurements, tablet.columns, strict=True)
    }
    keys: Iterable[Key] = plan.keys
    if plan.into is not None:
        keys = {key[len(plan.tags.devices) :]: key for key in keys}.values()
    series = (destination for key in keys for destination in plan.destinations(key, known) or ())
    for destination in islice(series, SERIES_SHOWN_MAX):
        index, device, measurement, kind = destination
        target, path = plan.targets[index], plan.shown(destination)
        cells = ", ".join(_shown(cell, kind) for cell in values.get((device, measurement), ()))
        unit = f" (without {target.reading.unit})" if target.reading.unit else ""
        is_renamed = plan.tags.quantity is None and not path.endswith(named(target.header).text)
        lines.append(f"  {path} {kind.name}{unit}: {cells}{f'  <- {target.header}' if is_renamed else ''}")
    if more := sum(1 for _ in series):
        lines.append(f"  ... and {more:,} more")
    created = () if plan.into is None else plan.into.columns
    unused = {
        **plan.redundant,
        **dict.fromkeys(plan.excluded, "excluded by --rename"),
        **{
            target.place: "no values"
            for target in plan.targets
            if target.kind is None and target.measurement not in created
        },
    }
    return lines + [f"  skipped: {names[place] or f'column {place + 1}'}, {why}" for place, why in unused.items()]


def _shown(cell: object, kind: ClientType) -> str:
    if cell is None:
        return "no value"
    text = str(cell)
    if isinstance(cell, bytes):
        text = f"0x{cell.hex()}" if kind is ClientType.BLOB else " ".join(cell.decode("utf-8", "replace").splitlines())
    elif kind is ClientType.DATE:
        text = f"{text[:4]}-{text[4:6]}-{text[6:]}"
    return text if len(text) <= _SHOWN_CHARS else text[:_SHOWN_CHARS] + "..."
