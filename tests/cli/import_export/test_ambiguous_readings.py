"""Import decides between the readings of dates, suffixes and repeated hours from the data, or asks."""

import random
from datetime import UTC, date, datetime, timedelta
from itertools import product
from zoneinfo import ZoneInfo

import pytest

from iotdb_cluster.cli.import_export.files import date_orders, records
from iotdb_cluster.cli.import_export.files.describe import describe_plan
from iotdb_cluster.cli.import_export.files.options import DataFileError, Options, Suffix
from iotdb_cluster.cli.import_export.files.plan import no_existing_series
from iotdb_cluster.cli.import_export.files.planning import plan_file
from iotdb_cluster.cli.import_export.files.sources import InputSource
from iotdb_cluster.common.value_types import ClientType

ORDERS = {"day-first": "%d.%m.%y", "month-first": "%m.%d.%y", "year-first": "%y.%m.%d"}
BERLIN = ZoneInfo("Europe/Berlin")


@pytest.fixture(autouse=True)
def _fixed_today(monkeypatch):
    monkeypatch.setattr(date_orders, "current_day", lambda: (date(2026, 3, 1) - date(1970, 1, 1)).days)


def table(cells, header="time"):
    return f"{header},v\n" + "".join(f"{cell},{row}\n" for row, cell in enumerate(cells))


def times_of(loaded, series="v"):
    assert loaded.reasons == []
    return [datetime.fromtimestamp(time / 1000, UTC) for time in loaded.points[f"root.f.{series}"]]


def utc(text):
    return datetime.fromisoformat(text).replace(tzinfo=UTC)


def refusal(load, *contents, **options):
    with pytest.raises(DataFileError) as error:
        load(*contents, **options)
    return str(error.value)


@pytest.mark.parametrize(
    "form",
    [*(form.replace(".", sign) for form, sign in product(ORDERS.values(), [*"./-", ""])), "%y-%b-%d", "%m.%d.%Y"],
)
def test_a_short_log_with_a_doubtful_order_is_refused_with_the_option_that_reads_it(load, form):
    order = {"%d": "day-first", "%m": "month-first", "%y": "year-first"}[form[:2]]
    rng = random.Random(form)
    for minutes, direction in ((1, 1), (15, -1), (360, 1)):
        midnight = datetime(rng.randint(2005, 2025), rng.randint(2, 12), rng.randint(2, 12), tzinfo=UTC)
        times = [midnight + timedelta(minutes=minutes * step) for step in range(-3, 9)][::direction]
        content = table(time.strftime(f"{form} %H:%M:%S") for time in times)
        assert order in refusal(load, content).partition("--time-format")[2]
        assert times_of(load(content, time_format=order)) == times


@pytest.mark.parametrize(
    ("cells", "first"),
    [
        ("11.06.2024 10:00|11.06.2024 10:15", "2024-06-11T10:00"),
        ("01.01.2024|01.02.2024|01.03.2024", "2024-01-01"),
        ("31.05.24 10:00", "2024-05-31T10:00"),
        ("03.06.24|17.06.24|01.07.24", "2024-06-03"),
        ("05.01.2024|05.02.2024|05.03.2024", "2024-01-05"),
        ("06/13/24|06/14/24", "2024-06-13"),
        ("05/05/2024", "2024-05-05"),
        ("98/6/1|98/6/2", "1998-06-01"),
    ],
)
def test_usual_and_evident_dates_need_no_option(load, cells, first):
    assert times_of(load(table(cells.split("|"))))[0] == utc(first)


@pytest.mark.parametrize(
    ("cells", "order", "first"),
    [
        ("240611101558", "year-first", "2024-06-11T10:15:58"),
        ("2406111015", "year-first", "2024-06-11T10:15"),
        ("1806111030|1806111045|1806111100|1806111115", "year-first", "2018-06-11T10:30"),
        ("11062024101558", "day-first", "2024-06-11T10:15:58"),
        ("240611|240612", "year-first", "2024-06-11"),
        ("202405|202406", "%Y%m", "2024-05-01"),
        ("40123|40124", "excel", "2009-11-06"),
        ("240611,101558|240611,101559", "year-first", "2024-06-11T10:15:58"),
        ("90624,91558.25", "day-first", "2024-06-09T09:15:58.25"),
        ("110624,000001|110624,000002", "day-first", "2024-06-11T00:00:01"),
        ("06112024,10:15", "month-first", "2024-06-11T10:15"),
        ("Tue Jun 11 10:15:58 2024", "%a %b %d %H:%M:%S %Y", "2024-06-11T10:15:58"),
        ("2024_06_11_10_15", "%Y_%m_%d_%H_%M", "2024-06-11T10:15"),
        ("2024-06-11,10:15 hod.", "%Y-%m-%d %H:%M hod.", "2024-06-11T10:15"),
    ],
)
def test_doubtful_dates_are_refused_with_an_option_that_works(load, cells, order, first):
    content = table(cells.split("|"), "GPS date,GPS time" if "," in cells else "date")
    assert order in refusal(load, content).partition("--time-format")[2]
    assert times_of(load(content, time_format=order))[0] == utc(first)


@pytest.mark.parametrize(
    ("cells", "order", "first"),
    [
        ("24.06.11 10:00|24.06.11 10:15", "year-first", "2024-06-11T10:00"),
        ("11.06.24 10:00|11.06.24 10:15", "day-first", "2024-06-11T10:00"),
        ("01.01.21|01.01.22|01.01.23", "day-first", "2021-01-01"),
        ("20.06.11|21.06.11|22.06.11", "day-first", "2011-06-20"),
        ("24.06.28|24.06.29|24.06.30|24.07.01|24.07.02|24.07.03", "year-first", "2024-06-28"),
        ("24.06.30 10:00", "year-first", "2024-06-30T10:00"),
        ("24/06/20|24/06/21|24/06/22", "year-first", "2024-06-20"),
        ("24.01.01|24.02.01|24.03.01", "year-first", "2024-01-01"),
        ("06.11.24 9:00|06.11.24 10:00|06.12.24 9:00|06.12.24 10:00", "month-first", "2024-06-11T09:00"),
        ("06.11.2024|06.12.2024|07.01.2024", "month-first", "2024-06-11"),
    ],
)
def test_dates_that_may_be_unusual_are_refused_with_an_option_that_works(load, cells, order, first):
    content = table(cells.split("|"))
    assert order in refusal(load, content).partition("--time-format")[2]
    assert times_of(load(content, time_format=order))[0] == utc(first)


def test_a_header_or_another_column_gives_the_order(load):
    for content in (table(["240611"], "Date (YYMMDD)"), table(["24.06.11 0:00,2024-06-11"], "time,day")):
        assert times_of(load(content)) == [utc("2024-06-11")]


def test_an_impossible_date_is_rejected_and_does_not_change_the_order(load):
    loaded = load(table(["20.02.24", "21.02.24", "31.02.24", "01.03.24"]))
    assert min(loaded.points["root.f.v"]) == utc("2024-02-20").timestamp() * 1000
    assert len(loaded.reasons) == 1


def test_unix_times_that_spell_dates_stay_unix_times(load):
    seconds = range(1_701_011_200, 1_701_011_230)
    assert [time.timestamp() for time in times_of(load(table(seconds)))] == list(seconds)


def test_a_packed_date_under_an_unknown_name_is_not_ignored(load):
    content = table(["980611,101558", "980611,101559"], "d,time")
    assert "--time d,time" in refusal(load, content)
    assert times_of(load(content, time=("d", "time")))[0] == utc("1998-06-11T10:15:58")


def test_files_of_one_command_do_not_get_different_orders_by_habit(load):
    files = table(["06.20.2024 23:45", "06.21.2024 00:00"]), table(["07.02.2024 10:00"])
    assert "use --time-format month-first" in refusal(load, *files)


def test_the_plan_shows_the_period_and_the_order(tmp_path):
    path = tmp_path / "f.csv"
    path.write_text(table(["11.06.2024 10:00", "11.06.2024 12:00", "11.06.2024 09:00"]))
    lines = describe_plan(plan_file(InputSource(path, "f.csv"), Options()), no_existing_series)
    assert lines[1].endswith("2024-06-11T09:00:00Z to 2024-06-11T12:00:00Z")
    assert lines[2] == "  dates: 11.06.2024 is read with the day first"


@pytest.mark.parametrize(
    ("clock", "pattern"),
    [
        *product(
            ["11:00:00 odp.", "11:00 nachm.", "下午11:00:00", "오후 11:00", "11:00 p. m.", "11:00\u202fPM"], [None]
        ),
        *product(["23:00:00Z", "18:00 EST", "24:00:00 CET+0100", "24:00 GMT+1"], [None]),
        ("11:00 odp.", "%Y-%m-%d %I:%M %p"),
        ("23:30 XYZ+0030", "%Y-%m-%d %H:%M %Z%z"),
        ("19:00 EDT", "%Y-%m-%d %H:%M %Z"),
    ],
)
def test_words_in_times(load, clock, pattern):
    for content in (table([f"2024-10-01 {clock}"]), table([f"2024-10-01,{clock}"], 'Date,"Time, local"')):
        assert times_of(load(content, time_format=pattern)) == [utc("2024-10-01T23:00")]


def test_an_ambiguous_zone_in_a_time_needs_the_option(load):
    content = table(["2024-11-03 01:30 CDT", "2024-11-03 01:30 CST"])
    assert "use --zone" in refusal(load, content)
    loaded = load(content, zone=ZoneInfo("America/Chicago"), zone_given=True)
    assert times_of(loaded) == [utc("2024-11-03T06:30"), utc("2024-11-03T07:30")]


@pytest.mark.parametrize(
    "row", ["{0};2024.06.13 10:0{0};4", "123456789,13.06.2024,10:0{0}", "7,20240613,100{0}00", "123456789,{1}"]
)
def test_the_suggested_names_find_the_time(load, row):
    times = [utc(f"2024-06-13T10:0{minute}") for minute in range(3)]
    content = "\n".join(row.format(time.minute, int(time.timestamp())) for time in times)
    names = refusal(load, content).partition("--names ")[2].split(",")
    assert times_of(load(content, names=tuple(names)), "x1") == times


def column(header, cells):
    return f"time;{header}\n" + "".join(f"2024-06-1{row};{cell}\n" for row, cell in enumerate(cells.split("|")))


@pytest.mark.parametrize(
    ("header", "cells", "values"),
    [
        ("latitude;gpsLon;power", "33.4489S;070.6693W;70.5W", [[-33.4489], [-70.6693], [70.5]]),
        ("LATITUDE N/S", "0,25 N|0,50 S", [[0.25, -0.5]]),
        ("lon", "70.5°W|1.5°E", [[-70.5, 1.5]]),
        ("Longitude", "-70.5W|70.5 west", [[-70.5, -70.5]]),
        ("force;power", "3.5N;70.6693W", [[3.5], [70.6693]]),
        ("l1;l2;wait", "70.5W;80.5W;1.2345s", [[70.5], [80.5], [1.2345]]),
        ("room", "3N|3S", [["3N", "3S"]]),
    ],
)
def test_south_and_west_are_negative_but_units_are_not(load, header, cells, values):
    assert list(load(column(header, cells)).values.values()) == values


@pytest.mark.parametrize("cell", ["70.6693O", "70.6693 CR", "70.6693kW-"])
def test_a_suffix_that_may_be_a_sign_needs_an_option(load, cell):
    content = column("x", cell)
    message = refusal(load, content)
    assert "may be a sign" in message
    assert load(content, types={"x": ClientType.TEXT}).values == {"root.f.x": [cell]}
    assert load(content, types={"x": ClientType.DOUBLE}).values == {"root.f.x": [70.6693]}


@pytest.mark.parametrize("cell", ["70.6693W", "70.6693S"])
def test_a_unit_that_may_be_a_hemisphere_is_refused_with_options_that_work(load, cell):
    content = column("x", cell)
    assert refusal(load, content).endswith("use --suffix x=unit or --suffix x=hemisphere")
    assert load(content, suffixes={"x": Suffix.UNIT}).values == {"root.f.x": [70.6693]}
    assert load(content, suffixes={"x": Suffix.HEMISPHERE}).values == {"root.f.x": [-70.6693]}
    assert load(content, types={"x": ClientType.DOUBLE}).values == {"root.f.x": [70.6693]}
    name = "latitude" if cell.endswith("S") else "longitude"
    assert load(content, rename={"x": name}).values == {f"root.f.{name}": [-70.6693]}


@pytest.mark.parametrize(("direction", "copies"), [(1, 1), (-1, 1), (1, 2)])
@pytest.mark.parametrize("is_sorted", [True, False])
def test_both_autumn_hours_are_kept_wherever_a_part_ends(load, monkeypatch, is_sorted, direction, copies):
    times = [utc("2024-10-26T22:00") + timedelta(minutes=15 * step) for step in range(24)]
    rows = [f"{time.astimezone(BERLIN):%F %R},{10 + row}\n" for row, time in enumerate(times)]
    content = "time,v\n" + "".join(row * copies for row in (sorted(rows) if is_sorted else rows)[::direction])
    expected = {time.timestamp() * 1000: 10 + row for row, time in enumerate(times)}
    for part_rows in (8 * copies, 9 * copies, 10 * copies, 12 * copies + 1, 15 * copies, 99):
        monkeypatch.setattr(records, "BLOCK_BYTES", part_rows * len(rows[0]) + 8)
        assert load(content, zone=BERLIN).points == {"root.f.v": expected}, part_rows


@pytest.mark.parametrize(
    ("clocks", "stored"),
    [
        ("1:30 2:00 2:00 2:30 2:30 3:00", 6),
        ("1:30 1:30 2:00 2:00 2:30 2:30 3:00 3:00", 4),
        ("1:45 2:00 2:15 2:15 2:30 2:45 3:00", 6),
    ],
)
def test_equal_rows_are_two_readings_only_if_the_repeated_hour_alone_has_pairs(load, clocks, stored):
    content = "time,v\n" + "".join(f"2024-10-27 {clock},0.5\n" for clock in clocks.split())
    assert load(content, zone=BERLIN, repeated_hour="first").values == {"root.f.v": [0.5] * stored}
