"""Files from loggers and historians: zones above the table, numbered columns, and times of day as numbers."""

from collections.abc import Callable
from datetime import datetime
from zoneinfo import ZoneInfo

import pytest

from iotdb_cluster.cli.import_export.files.options import DataFileError
from tests.cli.import_export.offline_import import ImportedData

Load = Callable[..., ImportedData]
BERLIN = ZoneInfo("Europe/Berlin")
TABLE = "Date and time,v,w\n" + "".join(f"2025-06-01 12:0{minute}:00,1.5,2\n" for minute in range(9))


def utc(text: str) -> int:
    return int(datetime.fromisoformat(f"{text}Z").timestamp() * 1000)


@pytest.mark.parametrize(
    ("preamble", "clock"),
    [
        ("# Turbine: North 1\n# Time zone: UTC", "12:00"),
        ("# Time zone: UTC,,", "12:00"),
        ("# timezone=+05:30", "06:30"),
        ("# Time zone: UTC (Coordinated Universal Time)", "12:00"),
        ("Time Zone,GMT-3", "15:00"),
        ("UTC offset (h): -5", "17:00"),
        ("# TZ: America/New_York (UTC-5)", "16:00"),
        ("All times are in UTC.", "12:00"),
        ("Source,Time Zone,Elevation\nNSRDB,-7,1600", "19:00"),
        ("# Exported at 2025-07-01 08:00 UTC", "10:00"),
    ],
)
def test_the_zone_above_the_table_is_used(load: Load, preamble: str, clock: str) -> None:
    assert min(load(f"{preamble}\n{TABLE}", zone=BERLIN).points["root.f.v"]) == utc(f"2025-06-01T{clock}")


@pytest.mark.parametrize("zone", ["IST", "CET/CEST", "(UTC+01:00) Amsterdam, Berlin", "Pacific Time", "UTC\n# TZ: EST"])
def test_an_unclear_zone_must_be_given_if_the_times_need_it(load: Load, zone: str) -> None:
    text = f"# Time zone: {zone}\n{TABLE}"
    with pytest.raises(DataFileError, match="use --zone"):
        load(text)
    assert min(load(text, zone=BERLIN, zone_given=True).points["root.f.v"]) == utc("2025-06-01T10:00")
    assert min(load(text.replace(":00,", ":00Z,")).points["root.f.v"]) == utc("2025-06-01T12:00")


@pytest.mark.slow
@pytest.mark.parametrize(
    "time", ["2025-03-01T00:00:0{}Z", "1 Mar 2025 00:00:0{}", "Mar 1 2025 00:00:0{}", "174078720{}"]
)
@pytest.mark.parametrize(
    "header",
    [
        "Timestamp,21TI1001,1/4 mile",
        "event_time,101,102",
        "Plant,North\nTime,21TI1001,x",
        "Time,21TI1001,x\nUTC,bar,kW",
    ],
)
def test_column_names_may_start_with_a_digit(load: Load, header: str, time: str) -> None:
    loaded = load(header + "".join(f"\n{time.format(second)},71.5,9.5" for second in range(6)))
    times = [utc(f"2025-03-01T00:00:0{second}") for second in range(6)]
    assert list(loaded.points.values()) == [dict.fromkeys(times, 71.5), dict.fromkeys(times, 9.5)]
    assert "01" in next(iter(loaded.points))
    assert not loaded.reasons


@pytest.mark.parametrize(
    ("header", "row", "options"),
    [
        ("Year,DOY,HHMM", "2025,60,{}", {}),
        ("Year,DOY,Hour", "2025,60,{}", {}),
        ("year,month,day,time", "2025,3,1,{}", {}),
        ("Date,Time", "2025-03-01,{}", {}),
        ("Date,Time", "20250301,{}00", {}),
        ("a,b,c", "2025,60,{}", {"time": ("a", "b", "c"), "time_format": "%Y %j %H%M"}),
        ("time", "2025-03-01 {}", {"time_format": "%Y-%m-%d %H%M"}),
    ],
)
def test_a_time_of_day_without_leading_zeros_is_padded(load: Load, header: str, row: str, options: dict) -> None:
    clocks = {0: "00:00", 5: "00:05", 30: "00:30", 130: "01:30", 2359: "23:59"}
    loaded = load(f"{header},v" + "".join(f"\n{row.format(number)},1.5" for number in clocks), **options)
    assert loaded.points == {"root.f.v": {utc(f"2025-03-01T{clock}"): 1.5 for clock in clocks.values()}}


def test_comments_can_outnumber_the_rows(load: Load) -> None:
    text = "# A note\n" * 30 + "# " + TABLE.replace(",", ";")
    assert load(text).points["root.f.v"] == {utc(f"2025-06-01T12:0{minute}"): 1.5 for minute in range(9)}


@pytest.mark.parametrize(("header", "date"), [("Year,DOY", "2025,32"), ("Date", "2025-02-01")])
def test_time_of_day_can_be_named_after_its_zone(load: Load, header: str, date: str) -> None:
    points = load(f"{header},MST,v\n{date},59,1.5\n{date},100,2.5\n").points
    assert points == {"root.f.v": {utc("2025-02-01T07:59"): 1.5, utc("2025-02-01T08:00"): 2.5}}
    assert load(f"{header},WET\n{date},130\n").points == {"root.f.WET": {utc("2025-02-01T00:00"): 130}}


def test_pattern_is_suggested_for_a_compact_date_above_notes(load: Load) -> None:
    text = "time,v,w\n" + "".join(f"20250201:0{hour}10,1.5,2\n" for hour in range(9)) + "\nv: wind speed\n"
    with pytest.raises(DataFileError, match=r"use --time-format '%Y%m%d:%H%M'$"):
        load(text)
    assert max(load(text, time_format="%Y%m%d:%H%M").points["root.f.v"]) == utc("2025-02-01T08:10")
