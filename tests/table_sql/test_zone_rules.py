"""All local times follow the package tzdata, whatever rules the operating system and DuckDB have."""

import re
import struct
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest

import iotdb_cluster
from iotdb_cluster.cli.import_export.files.options import Options
from iotdb_cluster.cli.import_export.files.records import plain_strings
from iotdb_cluster.cli.import_export.files.zone_offsets import offsets_at
from iotdb_cluster.cli.import_export.files.zones import zone_of_cell
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.postgres.zones import parse_zone, session_zone
from iotdb_cluster.common.zone_rules import region, region_names, rules_of
from iotdb_cluster.rpc.zones import zone_info
from iotdb_cluster.table_sql.expressions.temporal.zones import CHANGES_APART_US, Conversion, convert_times
from tests.support.memory_tables import MemoryTables
from tests.support.time_zones import system_rules_of, updated_package

VANCOUVER = "America/Vancouver"
CYCLE_S = 146_097 * 86_400


def ms(text):
    return int(datetime.fromisoformat(text).timestamp()) * 1_000


def listed_changes(rules):
    """Read the changes that a TZif file lists, as (instant, offset before, offset after) in seconds."""
    start = rules.index(b"TZif", 4) + 44
    count, type_count = struct.unpack_from(">2I", rules, start - 12)
    offsets = [struct.unpack_from(">i", rules, start + 9 * count + 6 * index)[0] for index in range(type_count)]
    successive = offsets[0], *(offsets[index] for index in rules[start + 8 * count : start + 9 * count])
    changes = zip(struct.unpack_from(f">{count}q", rules, start), pairwise(successive), strict=True)
    return [(instant, before, after) for instant, (before, after) in changes if before != after]


def check_local_days(offset_hours):
    """Check the queries on two rows of 2026-12-01, in which Vancouver must have this offset."""
    times = ms("2026-12-01T07:30Z"), ms("2026-12-01T12:00Z")
    tables = MemoryTables().create(
        "meters", "meter STRING TAG, kwh DOUBLE", [(times[0], "m", 100), (times[1], "m", 110)]
    )
    tables.now = times[1]
    shift = offset_hours * 3_600_000
    days = [time - (time + shift) % 86_400_000 for time in times]
    sums = dict.fromkeys(days, 0) | {days[0]: 100}
    sums[days[1]] += 110
    key = f"date_trunc('day', time, '{VANCOUVER}')"
    assert tables.query(f"SELECT {key}, kwh FROM meters")[1] == [(days[0], 100), (days[1], 110)]
    for total in ("sum(kwh)", "sum(kwh * 2) / 2"):
        assert dict(tables.query(f"SELECT {key}, {total} FROM meters GROUP BY 1")[1]) == sums
    filled = tables.query(
        f"SELECT time_bucket_gapfill(1d, time, '{VANCOUVER}'), count(*) FROM meters "
        "WHERE time >= 2026-11-30 AND time < 2026-12-03 GROUP BY 1"
    )[1]
    assert len(filled) == 4
    assert {day: count for day, count in filled if count} == {day: days.count(day) for day in days}

    dates = [datetime.fromtimestamp((time + shift) // 1_000, UTC).date() for time in times]
    zone = session_zone(VANCOUVER)[1]
    for pushdown in (True, False):
        text = f"SELECT time::date FROM meters WHERE time::date = '{dates[0]}'"
        assert tables.postgres_query(text, zone=zone, pushdown=pushdown)[1] == [(dates[0],)] * dates.count(dates[0])
    text = "SELECT time::text, time::timestamp::timestamptz = time FROM meters ORDER BY time LIMIT 1"
    local = datetime(2026, 12, 1, 7, 30) + timedelta(hours=offset_hours)
    assert tables.postgres_query(text, zone=zone)[1] == [(f"{local}{offset_hours:+03}", True)]


@pytest.mark.parametrize(("other", "offset_hours"), [("America/Los_Angeles", -8), ("America/Denver", -7)])
def test_queries_use_only_the_rules_of_the_package(tmp_path, other, offset_hours):
    """DuckDB has one of the two offsets, and the operating system neither."""
    with system_rules_of("Asia/Tokyo", tmp_path / "system"), updated_package(VANCOUVER, other, tmp_path / "package"):
        check_local_days(offset_hours)


def test_every_interface_ignores_the_rules_of_the_operating_system(tmp_path):
    with system_rules_of("Asia/Tokyo", tmp_path / "system"):
        name = "Europe/Berlin"
        zones = zone_info(name), zone_info(f"posix/{name}"), parse_zone(name.lower()), session_zone(name)[1]
        for zone in (*zones, zone_of_cell(name, "tz", Options())):
            assert datetime(2025, 7, 1, tzinfo=zone).utcoffset() == timedelta(hours=2)


def test_no_module_reads_other_rules():
    other_rules = re.compile(
        r"\bZoneInfo\([^)]*\)(?!`)|available_timezones|import (pytz|dateutil)|from (pytz|dateutil)|assume_timezone"
        r"|pc\.local_timestamp|make_timestamptz\(\{\}|timezone\(\{|\.astimezone\(\)(?!\.strftime\(\"%z)"
    )
    files = Path(iotdb_cluster.__file__).parent.rglob("*.py")
    assert [file.name for file in files if other_rules.search(file.read_text())] == []


@pytest.mark.parametrize(
    ("name", "unit", "number", "text"),
    [
        (VANCOUVER, "ms", 1_764_574_200_250, "2025-12-01 09:30:00.250+0200"),
        ("UTC", "s", -1, "1969-12-31 23:59:59Z"),
        ("-03:30", "us", 0, "1969-12-31 20:30:00.000000-0330"),
    ],
)
def test_imported_timestamps_become_text_by_the_same_rules(tmp_path, name, unit, number, text):
    with updated_package(VANCOUVER, "Europe/Athens", tmp_path / "package"):
        assert plain_strings(pa.array([None, number], pa.timestamp(unit, name))).to_pylist() == [None, text]


@pytest.mark.slow
def test_conversions_around_every_listed_change_of_every_zone():
    for rules, name in {rules_of(name): name for name in sorted(region_names())}.items():
        if not (changes := listed_changes(rules)):
            continue
        instant, before, after = np.array(changes).T * 1_000_000
        assert (np.diff(instant) > CHANGES_APART_US).all(), name
        skipped = after > before
        cases = [
            (Conversion.WALL_CLOCK, instant - 1, instant - 1 + before),
            (Conversion.WALL_CLOCK, instant, instant + after),
            (Conversion.LAST_CHANGE, instant + 3_600_000_000, instant),
            (Conversion.EARLIER_INSTANT, instant + before - 1, instant - 1),
            (Conversion.EARLIER_INSTANT, instant + after, np.where(skipped, instant, instant + after - before)),
            (Conversion.LATER_INSTANT, instant + after, instant),
            (Conversion.FIRST_REACHED, instant + after - 1, np.where(skipped, instant, instant + after - before - 1)),
        ]
        for conversion, times, expected in cases:
            assert np.array_equal(convert_times(conversion, region(name), times), expected), (name, conversion)
        seconds = np.append(instant, instant - 1) // 1_000_000
        assert np.array_equal(offsets_at(seconds, region(name)) * 1_000_000, np.append(after, before)), name


@pytest.mark.parametrize("year", [2040, 2199, 2200, 2599, 2600, 9998])
def test_clocks_keep_changing_in_the_far_future(year):
    last_day = datetime(year, 10, 31, 1, tzinfo=UTC)
    change = int((last_day - timedelta(last_day.isoweekday() % 7)).timestamp())
    seconds = [second + cycles * CYCLE_S for cycles in (0, 100) for second in (change - 1, change)]
    tables = MemoryTables().create("t", "v INT32", [(second * 1_000, 1) for second in seconds])
    text = "SELECT minute(time) + 60 * hour(time), time_bucket(1h, time, 'Europe/Berlin') FROM t"
    starts = [second // 3_600 * 3_600_000 for second in seconds]
    assert tables.query(text, zone=region("Europe/Berlin"))[1] == list(zip([179, 120] * 2, starts, strict=True))


def test_the_far_past_has_local_mean_time():
    tables = MemoryTables().create("t", "v INT32", [(-cycles * CYCLE_S * 1_000, 1) for cycles in (100, 4, 1)])
    text = "SELECT extract(minute FROM time), extract(second FROM time) FROM t"
    assert tables.query(text, zone=region("Europe/Berlin"))[1] == [(53, 28)] * 3


def test_a_time_at_the_end_of_the_range_is_refused():
    tables = MemoryTables().create("t", "v INT32", [(2**63 - 2, 1)])
    with pytest.raises(CallerError, match="out of range"):
        tables.query("SELECT extract(hour FROM time) FROM t", zone=region("Europe/Berlin"), precision="us")
