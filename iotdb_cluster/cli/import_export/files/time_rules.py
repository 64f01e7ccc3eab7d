"""Decides how the cells of the time column are read: their unit, and whether the day or the month is first."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, tzinfo
from typing import Any

import pyarrow as pa

from iotdb_cluster.cli.import_export.files.clock import TimeColumns, joined
from iotdb_cluster.cli.import_export.files.layout import Layout
from iotdb_cluster.cli.import_export.files.options import Options, Unclear
from iotdb_cluster.cli.import_export.files.repeats import day_first_by_others
from iotdb_cluster.cli.import_export.files.roles import is_as_exported, looks_of
from iotdb_cluster.cli.import_export.files.times import TimeEvidence, TimeRule, look, moments_of
from iotdb_cluster.common.precision import PER_SECOND

_OUR_DAYS = (1e9, 2.2e9)  # Unix seconds of 2001 and of 2039
_PER_SECOND = (1, *PER_SECOND.values())


def _sample(layout: Layout, time: tuple[int, ...]) -> Any:
    columns = [pa.array([row[at] if at < len(row) else "" for row in layout.sample], pa.string()) for at in time]
    return joined(columns, [layout.names[at] for at in time])


def needs_zone(layout: Layout, time: tuple[int, ...]) -> bool:
    """Return whether most of the sampled times have no UTC offset."""
    seen = TimeEvidence()
    look(_sample(layout, time), seen)
    return 2 * (seen.without_zone + seen.compact) > seen.cells


def check_times(layout: Layout, time: tuple[int, ...], options: Options) -> None:
    """Raise `DataFileError` unless at least half of the sampled time cells parse with one of the candidate formats."""
    texts = _sample(layout, time)
    kinds = [TimeRule(UTC, day_first=day_first) for day_first in (True, False)]
    if options.time_format and "%" in options.time_format:
        kinds = [TimeRule(UTC, pattern=options.time_format)]
    if all(2 * int(moments_of(texts, kind)[1].sum()) < len(texts) for kind in kinds):
        name = " and ".join(layout.names[at] for at in time)
        raise Unclear(
            f"column {name}: '{texts[0]}' is not in a known time format: use --time for another column, or "
            "--time-format with a pattern such as %d-%b-%Y"
        )


def time_rule(layout: Layout, time: TimeColumns, seen: TimeEvidence, zone: tzinfo, options: Options) -> TimeRule:
    """Choose how to parse a file's times from the evidence and the options. Raise `DataFileError` if ambiguous."""
    name, as_exported = " ".join(time.names), is_as_exported(layout.names)
    rule = TimeRule(zone, options.precision)
    if options.time_format and "%" in options.time_format:
        return replace(rule, pattern=options.time_format)
    if options.time_format in ("day-first", "month-first"):
        rule = replace(rule, day_first=options.time_format == "day-first")
    elif seen.two_ways:
        by_others = day_first_by_others(layout, looks_of(layout), time.places)
        by_steps = True in seen.even_if if seen.even_if is not None and len(seen.even_if) == 1 else None
        if by_others is None and by_steps is None:
            raise Unclear(
                f"column {name}: {seen.example} can be read with the day or the month first, and no other row "
                "resolves the ambiguity: use --time-format day-first or month-first"
            )
        rule = replace(rule, day_first=bool(by_steps if by_others is None else by_others))
    elif seen.second_max > 12 >= seen.first_max:
        rule = replace(rule, day_first=False)
    if options.time_format not in (None, "day-first", "month-first"):
        return replace(rule, number=options.time_format or "")
    return _number_rule(rule, seen, name, as_exported) if seen.numbers else rule


def _number_rule(rule: TimeRule, seen: TimeEvidence, name: str, as_exported: bool) -> TimeRule:
    """Infer the unit of numeric times from their magnitude. The default is the server's precision.

    Integers in an exported file get another unit only if all of them are recent dates in that unit.
    """
    of_our_days = any(_OUR_DAYS[0] * per <= seen.smallest <= seen.largest < _OUR_DAYS[1] * per for per in _PER_SECOND)
    if as_exported and not seen.fractions and not of_our_days:
        return rule
    if seen.compact == seen.numbers:
        return replace(rule, compact=True)
    if (
        1000 <= seen.smallest <= seen.largest < 3000
        and (seen.fractions == 0 or seen.smallest >= 1500)
        and not as_exported
    ):
        return replace(rule, number="year")
    sizes = ((1e8, ""), (1e11, "s"), (1e14, "ms"), (1e17, "us"), (float("inf"), "ns"))
    unit = next(unit for size, unit in sizes if seen.largest < size)
    is_serial = seen.smallest >= 20_000 and seen.largest <= 80_000
    if unit == "" and (seen.fractions or (is_serial and not as_exported)):
        raise Unclear(
            f"column {name}: cannot infer the time unit of {seen.largest:g}: use --time-format s, ms, us or ns"
            + (", or excel (days since 1900)" if is_serial else "")
        )
    if unit == rule.precision:
        unit = ""
    if unit and seen.numbers < seen.cells:
        raise Unclear(
            f"column {name} contains both dates and numbers such as {seen.largest:.0f}: use --time-format {unit} if "
            "the numbers are timestamps"
        )
    return replace(rule, number=unit)
