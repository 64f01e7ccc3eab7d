"""Every time in a file is read by the rule of its time column: further times become TIMESTAMP values or one tag."""

from datetime import UTC, datetime, timedelta
from pathlib import Path
from zoneinfo import ZoneInfo

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from iotdb_cluster.cli.import_export.files import planning, records
from iotdb_cluster.cli.import_export.files.options import DataFileError
from iotdb_cluster.common.value_types import ClientType
from tests.cli.import_export.import_database import write_lines

NEW_YORK = ZoneInfo("America/New_York")
LOCAL = {"zone": NEW_YORK, "zone_name": "America/New_York", "zone_given": True}
START = {"time": ("start",), **LOCAL}
TYPED = {"types": {"end": ClientType.TIMESTAMP}}


def ms(time):
    return round((datetime.fromisoformat(time) if isinstance(time, str) else time).timestamp() * 1000)


def log(events, form):
    """Return a file with the local start and end of each event, and the true end by start."""
    rows = [";".join(time.astimezone(NEW_YORK).strftime(form) for time in event) for event in events]
    return "\n".join(["start;end", *rows, ""]), {"root.f.end": {ms(start): ms(end) for start, end in events}}


def refusal(load, content, **options):
    with pytest.raises(DataFileError) as error:
        load(content, **options)
    return str(error.value)


@pytest.mark.parametrize("types", [{}, TYPED], ids=["inferred", "typed"])
@pytest.mark.parametrize(
    ("form", "time_format"),
    [
        ("%F %T", None),
        ("%FT%T%z", None),
        ("%d.%m.%Y %H:%M", None),
        ("%d %b %Y %H:%M %Z", None),
        ("%m/%d/%Y %I:%M %p", "month-first"),
        ("%y/%m/%d %H:%M", "year-first"),
        ("%m/%d/%Y %H:%M", "%m/%d/%Y %H:%M"),
        ("%Hh%M on %d_%m_%Y", "%Hh%M on %d_%m_%Y"),
    ],
)
def test_an_end_is_read_like_its_start(load, form, time_format, types):
    starts = [datetime(2023, month, 5, 17, 30, tzinfo=UTC) for month in (2, 7, 11)]
    content, points = log([(start, start + timedelta(days=2, minutes=5)) for start in starts], form)
    loaded = load(content, time_format=time_format, separator=";", **START, **types)
    assert (loaded.points, loaded.types) == (points, {"root.f.end": "TIMESTAMP"})


def test_an_end_takes_the_order_that_only_the_start_shows(load):
    loaded = load("start,end\n01/31/2023 10:00,02/01/2023 10:00\n", **START)
    assert loaded.values == {"root.f.end": [ms("2023-02-01T10:00-05:00")]}


def test_an_end_needs_an_option_if_its_start_does_not_show_the_order(load):
    content = "start,end\n05/05/2023 10:00,05/06/2023 10:00\n"
    assert "column end: 05/06/2023 can be read" in refusal(load, content, **START)
    assert load(content, time_format="month-first", **START).values == {"root.f.end": [ms("2023-05-06T10:00-04:00")]}


@pytest.mark.parametrize(
    ("header", "row", "end"),
    [
        ("start (UTC+3),end", "2023-07-01 10:00,2023-07-01 11:00", "2023-07-01T11:00+03:00"),
        ("start (UTC+3),end (UTC)", "2023-07-01 10:00,2023-07-01 11:00", "2023-07-01T11:00Z"),
        ("start,tz,end", "2023-07-01 10:00,Asia/Tokyo,2023-07-01 11:00", "2023-07-01T11:00+09:00"),
        ("start,end", "2023-07-01,2023-07-03", "2023-07-03T00:00-04:00"),
        ("start,end", "1688205600,2023-07-01T11:00Z", "2023-07-01T11:00Z"),
    ],
)
def test_an_end_has_the_zone_of_its_start_unless_it_states_one(load, monkeypatch, header, row, end):
    monkeypatch.setattr(planning, "KEPT_FILE_BYTES_MIN", 0)
    loaded = load(f"{header}\n{row}\n", time=("1",), zone=NEW_YORK)
    assert list(loaded.values.values()) == [[ms(end)]]


@pytest.mark.parametrize(
    ("header", "row"),
    [
        ("time,other", "2023-07-01T10:00Z,2023-07-01 11:00"),
        ("time (UTC),local time", "2023-07-01 10:00,2023-07-01 11:00"),
        ("time,other", "2023-07-01 10:00,07/02/2023 11:00"),
        ("date,other", "14.07.2023,1.2.10"),
        ("time,other", "2023-07-01 10:00,2021-03-04"),
        ("time,other", '2023-07-01 10:00,"2023-07-01 11:00"'),
    ],
)
def test_times_that_the_rule_does_not_explain_stay_as_they_are_written(load, header, row):
    assert list(load(f"{header}\n{row}\n").values.values()) == [[row.partition(",")[2].strip('"')]]


@pytest.mark.parametrize(
    ("row", "time_format", "end_ms"),
    [("1688205600,1688209200", None, 1688209200000), ("10,70", "s", 70_000), ("10,1688209200000", "s", 1688209200000)],
)
def test_a_numeric_end_has_the_unit_of_its_start_unless_it_shows_another(load, row, time_format, end_ms):
    assert load(f"start,end\n{row}\n", time_format=time_format, **START, **TYPED).values == {"root.f.end": [end_ms]}


@pytest.mark.parametrize("part_bytes", [150, 1 << 20])
def test_times_in_the_repeated_hour_stay_on_their_side_of_the_row(load, monkeypatch, part_bytes):
    monkeypatch.setattr(records, "BLOCK_BYTES", part_bytes)
    starts = [datetime(2023, 11, 5, 3, tzinfo=UTC) + timedelta(minutes=20 * step) for step in range(18)]
    content, points = log([(start, start + timedelta(minutes=35)) for start in starts], "%F %R")
    assert load(content, **START).points == points
    assert load(content, time=("end",), **LOCAL).points == {
        "root.f.start_": {end: start for start, end in points["root.f.end"].items()}
    }


@pytest.mark.parametrize(
    "rows",
    [
        ["01:40,01:45", "01:30,01:20"],
        ["00:10,00:05", "00:20,00:30", "00:40,01:30"],
    ],
    ids=["before its start", "on both sides"],
)
def test_a_repeated_time_that_its_row_does_not_explain_is_refused(load, rows):
    content = "start,end\n" + "".join("2023-11-05 {},2023-11-05 {}\n".format(*row.split(",")) for row in rows)
    assert "occurs twice" in (message := refusal(load, content, **START))
    assert "--type end=TEXT" in message
    assert load(content, types={"end": ClientType.TEXT}, **START).types == {"root.f.end": "TEXT"}


@pytest.mark.parametrize(
    ("cell", "advice", "options"),
    [
        ("ongoing", "--null ongoing", {"nulls": ("ongoing",)}),
        ("0", "--null 0", {"nulls": ("0",)}),
        ("2023-03-12 02:30", "--shift-skipped-times", {"shift_skipped_times": True}),
    ],
)
def test_a_doubt_in_the_last_row_stops_the_import(load, monkeypatch, cell, advice, options):
    monkeypatch.setattr(records, "BLOCK_BYTES", 4_000)
    starts = [datetime(2023, 1, 1, tzinfo=UTC) + timedelta(hours=step) for step in range(700)]
    content, points = log([(start, start + timedelta(minutes=5)) for start in starts], "%F %R")
    content += f"2023-03-12 01:00;{cell}\n"
    assert advice in refusal(load, content, **START)
    assert load(content, **START, **options).points["root.f.end"].items() >= points["root.f.end"].items()


def test_a_column_that_starts_late_is_a_timestamp(load):
    rows = [f"2023-01-01 {minute // 60:02}:{minute % 60:02},1," for minute in range(700)]
    loaded = load("\n".join(["time,v,end", *rows, "2023-01-02 00:00,1,2023-01-02 01:00"]), **LOCAL)
    assert loaded.values["root.f.end"] == [ms("2023-01-02T01:00-05:00")]


@pytest.mark.parametrize(("offset", "directive"), [("", ""), (" -0500", " %z")])
def test_a_pattern_accepts_no_impossible_date(load, offset, directive):
    dates = ["31|03|2023", "01|04|2023", "31|04|2023", "29|02|2023", "29|02|2024", "03|05|23"]
    content = "time,v\n" + "".join(f"{date} 22:30{offset},{row}\n" for row, date in enumerate(dates))
    loaded = load(content, time_format=f"%d|%m|%Y %H:%M{directive}", separator=",")
    assert (loaded.values, len(loaded.reasons)) == ({"root.f.v": [0, 1, 4]}, 3)


def test_a_table_gets_a_timestamp_but_keeps_an_existing_text_column(db):
    file = write_lines("stops.csv", "start,cause,end,pump", "2023-07-01 10:00,dry,2023-07-01 10:45,p1")
    options = (file, "--time", "start", "--tag", "pump", "--zone", "Asia/Tokyo")
    db.create('(pump TAG, cause TEXT, "end" TEXT)')
    db.load_table(*options)
    assert db.select('"end"') == [("2023-07-01 10:45",)]

    output = db.load("--table", "new", *options)
    assert "end TIMESTAMP: 2023-07-01T01:45:00Z" in output
    assert "warning" not in output
    assert db.select('("end" - time) / 1m', "new") == [(45,)]


def forecasts():
    """Write three files that have the same instant as the issue time, and return their names."""
    issued = datetime(2023, 7, 1, 6, tzinfo=UTC)
    columns = {"time": [issued + timedelta(hours=3)], "issued": [issued], "kw": [3.0]}
    pq.write_table(pa.table(columns), Path("c.parquet"))
    return (
        write_lines("a.csv", "time,issued,kw", "2023-07-01T07:00Z,2023-07-01T02:00:00-04:00,1"),
        write_lines("b.csv", "time (JST),issued,kw", "01.07.2023 17:00,01.07.2023 15:00,2"),
        "c.parquet",
    )


def test_an_instant_is_one_tag_in_every_format(db):
    for file in forecasts():
        db.load_table(file, "--tag", "issued")
    assert db.select("issued, kw") == [("2023-07-01T06:00:00.000Z", kw) for kw in (1, 2, 3)]


def test_an_instant_keeps_the_text_of_its_stored_tag(db):
    db.load_table(forecasts()[0], "--tag", "issued", "--type", "issued=STRING")
    for file in (*forecasts(), write_lines("d.csv", "time,issued,kw", "2023-07-02T07:00Z,2023-07-02T02:00:00-04:00,4")):
        db.load_table(file)
    assert db.select("issued, kw") == [(f"2023-07-0{1 + kw // 4}T02:00:00-04:00", kw) for kw in (1, 2, 3, 4)]


def test_a_time_that_tells_rows_apart_becomes_a_tag(db):
    rows = [f"2023-07-02T0{hour}:00Z,2023-07-01T0{issue}:00+01:00,{issue}" for hour in range(3) for issue in (1, 2)]
    db.load_table(write_lines("f.csv", "time,issued,kw", *rows))
    assert set(db.select("issued, kw")) == {(f"2023-07-01T0{issue - 1}:00:00.000Z", issue) for issue in (1, 2)}
