"""Tests how import chooses the time column and its time zone, and which other columns it keeps."""

from collections.abc import Callable
from datetime import datetime
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from iotdb_cluster.cli.import_export.files import records
from iotdb_cluster.cli.import_export.files.options import DataFileError

Load = Callable[..., Any]


def ms(text: str) -> int:
    return round(datetime.fromisoformat(text).timestamp() * 1000)


@pytest.mark.parametrize("name", ["timestamp", "time", "event_time", "unixTimeSeconds"])
@pytest.mark.parametrize(
    ("cell", "value"), [("45120000", 45120000), ("20240101", 20240101), ("2024-06-30", "2024-06-30")]
)
def test_unix_time_column_is_preferred_over_date_like_column(load: Load, name: str, cell: str, value: object) -> None:
    assert load(f"other,{name}\n{cell},1710000000\n").points == {"root.f.other": {1_710_000_000_000: value}}


@pytest.mark.parametrize(
    "content",
    [
        "ended,time\n2024-03-14T09:41:00Z,2024-03-14T08:00:00Z\n",
        "ended,date,time\n2024-03-14T09:41:00Z,2024-03-14,08:00\n",
        "ended,timestamp\n2024-03-14T09:41:00Z,1710403200\n",
        'Time,root.f.ended\n2024-03-14T08:00:00Z,"2024-03-14T09:41:00Z"\n',
    ],
)
def test_second_datetime_column_is_imported_as_a_series(load: Load, content: str) -> None:
    ended = "2024-03-14T09:41:00Z" if '"' in content else ms("2024-03-14T09:41:00Z")
    assert load(content).points == {"root.f.ended": {ms("2024-03-14T08:00Z"): ended}}


def test_import_drops_column_only_if_redundant_in_every_row(load: Load, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(records, "BLOCK_BYTES", 9_000)
    times = [f"2024-03-14 {minute // 60:02}:{minute % 60:02}" for minute in range(700)]
    content = ",time,copy,day,a\n" + "".join(f"{row},{time},{time},{time[:10]},1\n" for row, time in enumerate(times))
    assert set(load(content).points) == {"root.f.a"}
    loaded = load(content + "9,2024-03-14 23:00,2024-03-14 23:01,2024-03-15,1\n")
    assert {path: len(points) for path, points in loaded.points.items()} == dict.fromkeys(
        ["root.f.column_1", "root.f.copy", "root.f.day", "root.f.a"], 701
    )


def test_ambiguous_time_column_requires_time_option(load: Load) -> None:
    with pytest.raises(DataFileError, match="--time time or --time calibrated"):
        load("time,calibrated,a\n1,2024-01-01 10:00,1\n2,2024-01-01 10:00,2\n")


@pytest.mark.parametrize(
    ("header", "zones", "times"),
    [
        ("tz_cd", ["EDT", "EST"], ["05:30", "06:30"]),
        ("tz_cd", ["CDT", "CST"], ["06:30", "07:30"]),
        ("Time Zone", ["Europe/Berlin", "UTC"], ["00:30", "01:30"]),
        ("utc_offset", ["-5", "-5.5"], ["06:30", "07:00"]),
        ("offset", ["+01:00", "-02:00"], ["00:30", "03:30"]),
    ],
)
def test_zone_column_sets_time_zone_of_each_row(load: Load, header: str, zones: list[str], times: list[str]) -> None:
    content = f"datetime,{header},flow\n" + "".join(
        f"2024-11-03 01:30,{zone},{row}\n" for row, zone in enumerate(zones)
    )
    assert load(content).points == {"root.f.flow": {ms(f"2024-11-03T{time}Z"): row for row, time in enumerate(times)}}


def test_ambiguous_zone_abbreviation_requires_zone_option(load: Load) -> None:
    content = "time,tz,a\n2024-07-01 12:00,IST,1\n"
    with pytest.raises(DataFileError, match="'IST' can mean several zones: use --zone"):
        load(content)
    assert load(content, zone=ZoneInfo("Asia/Kolkata"), zone_given=True).points == {
        "root.f.a": {ms("2024-07-01T06:30Z"): 1}
    }


@pytest.mark.parametrize(
    ("header", "utc"),
    [
        ("Time (EST),a", "17:00"),
        ("time_utc,a", "12:00"),
        ("Time [Europe/Berlin],a", "10:00"),
        ("time,a\nUTC+3,m", "09:00"),
    ],
)
def test_time_zone_in_header_overrides_default_zone(load: Load, header: str, utc: str) -> None:
    loaded = load(f"{header}\n2024-07-01 12:00,1\n2024-07-02 12:00,2\n", zone=ZoneInfo("Asia/Tokyo"))
    assert next(iter(loaded.points["root.f.a"])) == ms(f"2024-07-01T{utc}Z")


@pytest.mark.parametrize("mark", ["#", ""])
def test_import_skips_unit_row_below_header(load: Load, mark: str) -> None:
    loaded = load(
        f"{mark}YY  MM DD hh mm WSPD PRES\n{mark}yr  mo dy hr mn m/s  hPa\n"
        "2024 03 14 10 00 3.5 1008.5\n2024 03 14 10 10 4.5 1008.6\n"
    )
    assert loaded.points["root.f.WSPD"] == {ms("2024-03-14T10:00Z"): 3.5, ms("2024-03-14T10:10Z"): 4.5}
    assert set(loaded.points) == {"root.f.WSPD", "root.f.PRES"}


@pytest.mark.parametrize("options", [{}, {"time_format": "s"}])
def test_unix_times_with_an_exponent_are_exact(load: Load, options: dict[str, str]) -> None:
    content = "ts,t\n1.7104104003859E9,1\n1.710410460412701e+09,2\n17104105e2,3\n17104106000001e-4,4\n"
    assert list(load(content, precision="us", **options).points["root.f.t"]) == [
        1_710_410_400_385_900,
        1_710_410_460_412_701,
        1_710_410_500_000_000,
        1_710_410_600_000_100,
    ]


def test_concatenated_files_lose_no_rows(load: Load) -> None:
    content = "time,a\n2024-01-01,1\ntime,a\n2024-01-02,2\n2024-01-03,3\n2024-01-04,4\n"
    assert load(content).values == {"root.f.a": [1, 2, 3, 4]}
