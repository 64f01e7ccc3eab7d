"""Weaker evidence about a file never overrides stronger evidence; it can only cause a question."""

import shlex
from datetime import UTC, date, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

from iotdb_cluster.cli.import_export import import_command
from iotdb_cluster.cli.import_export.files import date_orders, records
from iotdb_cluster.cli.import_export.files.options import DataFileError, Suffix
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.server.local_zone import MachineZone
from tests.cli.import_export.import_database import write_lines

BERLIN = {"zone": ZoneInfo("Europe/Berlin"), "zone_name": "Europe/Berlin", "zone_given": True}
MONTHLY = "2025-01-05 2025-02-05 2025-03-05"
YEARLY = "2023-06-21 2024-06-21 2025-06-21"


@pytest.fixture(autouse=True)
def _fixed_today(monkeypatch):
    monkeypatch.setattr(date_orders, "current_day", lambda: (date(2026, 3, 1) - date(1970, 1, 1)).days)


def ms(text):
    return datetime.fromisoformat(text).replace(tzinfo=UTC).timestamp() * 1000


def refusal(load, content, **options):
    with pytest.raises(DataFileError) as error:
        load(content, **options)
    return str(error.value)


def profile(header, form, days, minutes=60):
    """Return a file with readings throughout these days, and its true points."""
    times = [
        datetime.fromisoformat(day) + timedelta(minutes=m) for day in days.split() for m in range(0, 1440, minutes)
    ]
    content = f"{header};v\n" + "".join(f"{time:{form} %H:%M};{row}\n" for row, time in enumerate(times))
    return content, {"root.f.v": {ms(str(time)): row for row, time in enumerate(times)}}


@pytest.mark.parametrize(
    ("header", "form", "days"),
    [
        ("Datum (TT.MM.JJJJ)", "%d.%m.%Y", MONTHLY),
        ("Date [M/D/Y]", "%m/%d/%Y", MONTHLY),
        ("Date (JJ/MM/AA)", "%d/%m/%y", YEARLY),
        ("Datum (JJ.MM.TT)", "%y.%m.%d", YEARLY),
        ("Date (yy/mm/dd)", "%y/%m/%d", "2030-01-05"),
        ("# Date format: dd/mm/yyyy\ntime", "%d/%m/%Y", MONTHLY),
        ("day;time", "%F;%d/%m/%Y", MONTHLY),
    ],
)
def test_a_stated_order_outranks_continuity(load, header, form, days):
    content, points = profile(header, form, days)
    assert load(content).points == points


def test_another_column_decides_even_if_it_differs_only_in_a_later_part(load, monkeypatch):
    monkeypatch.setattr(records, "BLOCK_BYTES", 20_000)
    content, points = profile("day;time", "%F;%d/%m/%Y", "2025-01-01 2025-02-01", minutes=2)
    loaded = load(content)
    assert (loaded.points, loaded.warnings) == (points, [])


def test_an_option_outranks_the_file_and_keeps_the_column_that_it_contradicts(load):
    loaded = load("time (dd/mm/yyyy),day\n05/03/2025 00:00,2025-03-05\n", time_format="month-first")
    assert loaded.points == {"root.f.day": {ms("2025-05-03"): "2025-03-05"}}


@pytest.mark.parametrize(
    ("header", "form", "days", "example"),
    [
        ("Datum", "%d.%m.%Y", MONTHLY, "2025-01-05 or 2025-05-01"),
        ("Datum", "%d.%m.%y", YEARLY, "2023-06-21 or 2021-06-23"),
        ("Date", "%d/%m/%Y", "2025-01-01 2025-01-07", "2025-01-07 or 2025-07-01"),
        ("Date (mm/dd/yyyy)", "%d/%m/%Y", "2025-03-12 2025-03-13", "not all dates fit"),
    ],
)
def test_conflicting_or_missing_evidence_is_a_question(load, header, form, days, example):
    content, points = profile(header, form, days)
    with pytest.raises(DataFileError, match=f"{example}.*--time-format.* day-first"):
        load(content)
    assert load(content, time_format="day-first").points == points


@pytest.mark.parametrize(
    ("form", "days"),
    [
        ("%d.%m.%Y", " ".join(f"2025-{month:02}-01" for month in range(1, 13))),
        ("%d.%m.%Y", "2019-10-02 2019-11-02 2019-12-02 2020-01-02"),
        ("%d.%m.%y", "2015-03-25"),
        ("%d.%m.%y", "2030-06-24"),
        ("%y/%m/%d", "2024-03-28 2024-03-29"),
        ("%y/%m/%d", "2024-04-04 2024-04-11 2024-04-18 2024-04-25 2024-05-02 2024-05-09"),
        ("%m/%d/%Y", "2025-10-03 2025-10-04"),
    ],
)
def test_a_doubtful_order_is_refused_with_an_option_that_works(load, form, days):
    content, points = profile("time", form, days)
    order = {"%d": "day-first", "%m": "month-first", "%y": "year-first"}[form[:2]]
    assert order in refusal(load, content).partition("--time-format")[2]
    assert load(content, time_format=order).points == points


def test_yearly_readings_keep_the_usual_order(load):
    content, points = profile("time", "%d.%m.%Y", " ".join(f"{year}-10-05" for year in range(2019, 2026)), 1440)
    assert load(content).points == points


@pytest.mark.parametrize(
    ("headers", "cells", "values", "doubts"),
    [
        ("LNG pump;Roof E/W;Long string", "750W;3200W;410W", [750, 3200, 410], 0),
        ("LNG pump;Coordinator;wind;wind 2", "75W;1.2W;270°W;90.5°W", [75, 1.2, 270, 90.5], 0),
        ("Roof E/W;LNG;vane", "32.5W;75W;90°W", [32.5, 75, 90], 3),
        ("output;Roof E/W;Lat. sensor", "1.2345W;41.2345W;6.6027S", [1.2345, 41.2345, 6.6027], 3),
        ("motor;thrust", "80.5W;12.5N", [80.5, 12.5], 1),
        ("lat;long;LNG pump", "33S;70W;75W", [-33, -70, 75], 0),
        ("wind farm lat;wind farm lon", "33,4S;70,6W", [-33.4, -70.6], 0),
        ("y;x", "33.4489S;70.6693W", [-33.4489, -70.6693], 2),
        ("lon raw;LON gateway;lat avg", "70.6693W;75W;0.25s", [-70.6693, 75, 0.25], 1),
        ("longitude", "7040.158W", [-7040.158], 1),
        ("lng", "70.5 west", [-70.5], 1),
    ],
)
def test_each_doubtful_sign_needs_an_option(load, headers, cells, values, doubts):
    content = f"time;{headers}\n2025-03-01;{cells}\n"
    true_values, suffixes = dict(zip(headers.split(";"), values, strict=True)), {}
    for _ in range(doubts):
        header = shlex.split(refusal(load, content, suffixes=suffixes))[-1].removesuffix("=hemisphere")
        suffixes[header] = Suffix.HEMISPHERE if true_values[header] < 0 else Suffix.UNIT
    assert [value for (value,) in load(content, suffixes=suffixes).values.values()] == values


@pytest.mark.parametrize(
    ("headers", "cells", "with_comma", "with_point"),
    [
        ("energy", "7,250 kWh", [7.25], [7250]),
        ("energy", "7.250 MWh", [7250], [7.25]),
        ("longitude", "7,250W", [-7.25], None),
        ("a;b;c", "1.5;1,5;7,250", [1.5, 1.5, 7.25], [1.5, 1.5, 7250]),
    ],
)
def test_a_doubtful_decimal_separator_needs_an_option(load, headers, cells, with_comma, with_point):
    content = f"time;{headers}\n2025-03-01;{cells}\n"
    assert "use --decimal , or --decimal ." in refusal(load, content)
    for decimal, values in {",": with_comma, ".": with_point}.items():
        if values is not None:
            assert [value for (value,) in load(content, decimal=decimal).values.values()] == values


def test_a_late_value_rules_out_a_longitude(load, monkeypatch):
    monkeypatch.setattr(records, "BLOCK_BYTES", 4_000)
    watts = [70.5] * 600 + [180.5]
    content = "time,LNG\n" + "".join(f"{row},{value}W\n" for row, value in enumerate(watts))
    assert load(content).values == {"root.f.LNG": watts}


@pytest.mark.parametrize(("name", "value"), [("power", 70.5), ("root.power.plant.x", -70.5)])
def test_a_new_name_outranks_the_header(load, name, value):
    assert list(load("time,lon\n1,70.5W\n", rename={"lon": name}).values.values()) == [[value]]


@pytest.mark.parametrize(
    "clocks", ["UTC time,Time", "GPS time,Time", "Log time,Time", "Time (UTC),Time", "UTC time,Local time"]
)
def test_a_date_gets_its_own_clock(load, clocks):
    loaded = load(f"Date,{clocks},v\n2025-03-02,23:30:00,00:30:00,2.5\n", **BERLIN)
    assert (loaded.points["root.f.v"], loaded.warnings) == ({ms("2025-03-01T23:30"): 2.5}, [])


@pytest.mark.parametrize("clocks", ["UTC time,Local time", "Time (UTC),Time (local)"])
def test_a_local_zone_selects_the_local_one_of_two_timestamps(load, clocks):
    loaded = load(f"{clocks},v\n2025-03-01 23:30:00,2025-03-02 00:30:00,2.5\n", **BERLIN)
    assert (loaded.points["root.f.v"], loaded.warnings) == ({ms("2025-03-01T23:30"): 2.5}, [])


@pytest.mark.parametrize("offset", ["Z", "+00:00"])
def test_a_timestamp_with_an_offset_is_preferred_to_a_local_one(load, offset):
    loaded = load(f"UTC time,Local time,v\n2025-10-26 01:30:00{offset},2025-10-26 02:30:00,2.5\n", **BERLIN)
    assert loaded.points["root.f.v"] == {ms("2025-10-26T01:30"): 2.5}


def test_a_choice_between_clocks_with_unknown_names_needs_an_option(load):
    content = "Date,Run time,Clock time,v\n2025-03-01,00:10:00,08:00:00,1\n"
    assert refusal(load, content).endswith("use --time 'Date,Run time' or --time 'Date,Clock time'")
    assert load(content, time=("Date", "Clock time")).points["root.f.v"] == {ms("2025-03-01T08:00"): 1}


@pytest.mark.parametrize(("form", "days"), [("%Y-%d-%m", MONTHLY), ("%Y/%d/%m", "2025-03-25")])
def test_a_header_with_the_day_after_the_year_needs_an_option(load, form, days):
    content, points = profile("time (yyyy-dd-mm)", form, days)
    words = shlex.split(refusal(load, content))
    assert load(content, time_format=words[words.index("--time-format") + 1]).points == points
    content, points = profile("time (yyyy-dd-mm)", "%Y-%m-%d", days)
    assert load(content, time_format="year-first").points == points


@pytest.mark.parametrize(
    ("header", "unit", "unit_ms"),
    [("Time (min)", "min", 60_000), ("Time [h]", "h", 3_600_000), ("Time (days)", "d", 864e5)],
)
def test_minutes_hours_and_days_are_converted(load, header, unit, unit_ms):
    numbers = [-2, 0, 0.25, 7, 1500.1]
    rows = "".join(f"{number},{row}\n" for row, number in enumerate(numbers))
    points = {"root.f.v": {round(number * unit_ms): row for row, number in enumerate(numbers)}}
    assert load(f"{header},v\n{rows}").points == load(f"time,v\n{rows}", time_format=unit).points == points


def test_numbers_under_a_qualified_name_are_a_clock_or_a_value_only_by_an_option(load):
    daily = "Date,Log time,v\n2025-03-01,130,1\n2025-03-02,145,2\n"
    assert refusal(load, daily).endswith("use --time Date or --time 'Date,Log time'")
    assert load(daily, time=("Date",)).points["root.f.Log_time"] == {ms("2025-03-01"): 130, ms("2025-03-02"): 145}
    frequent = "Date,Log time,v\n2025-03-01,130,1\n2025-03-01,145,2\n"
    assert refusal(load, frequent).endswith("use --time 'Date,Log time' or --time Date")
    points = load(frequent, time=("Date", "Log time")).points
    assert points == {"root.f.v": {ms("2025-03-01T01:30"): 1, ms("2025-03-01T01:45"): 2}}


def test_a_zone_option_that_contradicts_the_header_must_be_forced(load):
    content, in_berlin = "Time (UTC),v\n2025-03-01 10:00,1\n", {"root.f.v": {ms("2025-03-01T09:00"): 1}}
    assert refusal(load, content, **BERLIN).endswith("omit --zone if the file is right, or add --force-zone")
    assert load(content, force_zone=True, **BERLIN).points == in_berlin
    assert load(content.replace("UTC", "CET"), **BERLIN).points == in_berlin
    assert load(content.replace(":00", ":00+01:00"), **BERLIN).points == in_berlin


@pytest.mark.parametrize(("header", "number", "time"), [("Time (s)", 2000, 2e6), ("Time [ms]", 200_000_000, 2e8)])
def test_a_header_gives_the_unit_of_numbers_that_are_not_recent_unix_times(load, header, number, time):
    assert load(f"{header},v\n{number},1\n").points == {"root.f.v": {time: 1}}


@pytest.mark.parametrize(
    ("header", "number", "advice"),
    [("Time [ms]", 1_710_000_000, "ms or s"), ("Time (h)", 710_000_000, "h or s"), ("Time (d)", 45_000, "d or excel")],
)
def test_a_unit_that_the_numbers_contradict_needs_an_option(load, header, number, advice):
    assert refusal(load, f"{header},v\n{number},1\n").endswith(f"use --time-format {advice}")


@pytest.mark.parametrize(
    ("header", "form"),
    [
        ("Flow Time,Flow ValueY,Valve Time,Valve ValueY", "{date} {clock},{value}"),
        ("Time,Value,Time,Value", "{date} {clock},{value}"),
        ("Date,Time,Flow,Date,Time,Valve", "{date},{clock},{value}"),
        ("flow,flow_ts,valve,valve_ts", "{value},{unix:.0f}"),
        ("Flow Time,Flow Value,Level Time,Level Value", "{date} {clock},{value:.2f}"),
        ("Date,Time,Flow,Date,Time,Valve", "{date},{clock},{value:.2f}"),
    ],
)
def test_the_advice_for_a_time_column_per_signal_stores_each_at_its_own_times(load, header, form):
    signals = [{f"08:0{minute}": minute + 0.5 for minute in range(5)}, {"08:00": 0, "16:45": 10}]
    flow, valve = (
        [
            form.format(date="2025-03-14", clock=clock, unix=ms(f"2025-03-14T{clock}"), value=v)
            for clock, v in signal.items()
        ]
        for signal in signals
    )
    valve += ["," * form.count(",")] * 3
    content = "\n".join([header, *map(",".join, zip(flow, valve, strict=True))])
    with pytest.raises(DataFileError) as error:
        load(content)

    points = {}
    for command in str(error.value).partition("once for each, with ")[2].split("; then with "):
        time, *renamed = shlex.split(command)[1::2]
        columns = tuple(time.split(","))
        loaded = load(content, time=columns, rename=dict(text.split("=") for text in renamed))
        assert (loaded.reasons, loaded.warnings) == ([], [])
        if not points:
            assert command in refusal(load, content, time=columns)
        points |= loaded.points
    assert list(points.values()) == [{ms(f"2025-03-14T{clock}"): v for clock, v in each.items()} for each in signals]


SIGNAL_CELLS = {
    "Flow Time": "2025-03-14 08:0{}",
    "Flow Value": "1{}.25",
    "Level Time": "2025-03-14 09:0{}",
    "Level Value": "2{}.50",
    "Level ts": "1741942{}00",
    "Export Time": "2025-04-01 00:00",
    "Flow Quality": "good",
    "Date": "2025-03-14",
    "Flow Clock": "08:0{}",
    "Level Clock": "09:0{}",
}


@pytest.mark.parametrize(
    ("header", "flow_time", "level_time"),
    [
        ("Flow Time;Flow Value;Level Time;Level Value", "Flow Time", "Level Time"),
        ("Flow Time;Level Time;Flow Value;Level Value", "Flow Time", "Level Time"),
        ("Flow Value;Level Value;Flow Time;Level Time", "Flow Time", "Level Time"),
        ("Flow Time;Flow Value;Flow Quality;Level Time;Level Value;Export Time", "Flow Time", "Level Time"),
        ("Flow Time;Flow Value;Level ts;Level Value", "Flow Time", "Level ts"),
        ("Date;Flow Clock;Flow Value;Level Clock;Level Value", "Date,Flow Clock", "Date,Level Clock"),
    ],
)
def test_no_option_moves_a_signal_to_the_times_of_another_silently(load, header, flow_time, level_time):
    rows = (";".join(SIGNAL_CELLS[name].format(row) for name in header.split(";")) for row in range(3))
    content = "\n".join([header, *rows])
    own_column = level_time.split(",")[-1]
    for rename in {}, {own_column: ""}, {own_column: "other"}:
        message = refusal(load, content, time=tuple(flow_time.split(",")), rename=rename)
        assert message.startswith("each signal seems to have its own time column")
    column, _, kind = shlex.split(message.partition("--type ")[2])[0].partition("=")
    as_one = load(content, time=tuple(flow_time.split(",")), types={column: ClientType[kind]})
    assert (column, as_one.reasons) == (own_column, [])
    assert as_one.points["root.f.Level_Value"].keys() == as_one.points["root.f.Flow_Value"].keys()

    points = {}
    for command in message.partition("once for each, with ")[2].split("; then with "):
        time, *renamed = shlex.split(command)[1::2]
        loaded = load(content, time=tuple(time.split(",")), rename=dict(text.split("=") for text in renamed))
        assert (loaded.reasons, loaded.warnings) == ([], [])
        points |= loaded.points
    step_ms = 100_000 if level_time == "Level ts" else 60_000
    start_ms = 1_741_942_000_000 if level_time == "Level ts" else ms("2025-03-14T09:00")
    assert points["root.f.Flow_Value"] == {ms(f"2025-03-14T08:0{row}"): 10.25 + row for row in range(3)}
    assert points["root.f.Level_Value"] == {start_ms + row * step_ms: 20.5 + row for row in range(3)}


@pytest.mark.parametrize("first_levels", [",", "{time},7"], ids=["empty", "equal"])
def test_times_that_differ_only_late_in_the_file_are_refused(load, first_levels):
    rows = [f"{time},1,{first_levels.format(time=time)}" for time in range(1_741_942_000, 1_741_942_600)]
    content = "\n".join(["flow_time,flow,level_time,level", *rows, "1741943000,1,1741943005,8"])
    assert "its own time column" in refusal(load, content, time=("flow_time",))


@pytest.mark.parametrize(
    "header", ["start,end,a,b", "time,a,b,last_seen", "a,b,time,received_at", "start,a,finish,b", "time,a,seen_at,b"]
)
def test_a_second_time_without_values_of_its_own_is_a_field(load, header):
    names = header.split(",")
    row = ",".join("1.25" if len(name) == 1 else f"2025-03-14 08:0{index}" for index, name in enumerate(names))
    for time in (name for name in names if len(name) > 1):
        assert load(f"{header}\n{row}\n", time=(time,)).values["root.f.b"] == [1.25]


@pytest.mark.parametrize(
    "header",
    [
        "Flow Time,Flow,Valve Time,Valve,turbine",
        "Flow Time,wtg,Flow,Valve Time,Valve",
        "Flow,Flow Time,Valve,unit_no,Valve Time",
    ],
)
def test_the_advice_for_signals_keeps_the_device(load, header):
    names = header.split(",")
    (device,) = (name for name in names if name[0].islower())
    rows = []
    for number in (1, 2):
        cells = {"Flow Time": "2025-03-14 08:00", "Valve Time": "2025-03-14 09:00", "unit_no": str(number)}
        cells |= {"Flow": f"{number}.5", "Valve": f"{number}.25"}
        rows.append(",".join(cells.get(name, f"T{number}") for name in names))
    rows.append(rows[-1].replace("08:00", "08:10").replace("2025-03-14 09:00", "").replace("2.25", ""))
    content, points = "\n".join([header, *rows]), {}
    for command in refusal(load, content).partition("once for each, with ")[2].split("; then with "):
        time, *renamed = shlex.split(command)[1::2]
        loaded = load(content, time=(time,), rename=dict(text.split("=") for text in renamed), device_columns=(device,))
        assert loaded.reasons == []
        points |= loaded.values
    assert list(points.values()) == [[1.5], [2.5, 2.5], [1.25], [2.25]]


def test_signals_with_equal_times_need_no_option(load):
    loaded = load("Time,a,Time,b\n2025-03-14 08:00,1,2025-03-14 08:00,2\n")
    assert (loaded.values, loaded.warnings) == ({"root.f.a": [1], "root.f.b": [2]}, [])


@pytest.mark.parametrize(("direction", "offset", "days"), [(1, "", 3), (-1, "", 3), (1, "+01:00", 1)])
@pytest.mark.parametrize("hours", [(6, 12, 18, 0), (6, 12, 18, 24), (0, 6, 12, 18)])
def test_a_midnight_that_follows_its_day_needs_an_option(load, direction, offset, days, hours):
    def points(midnight):
        times = (ms(f"2025-03-1{day}") + ((hour or midnight) - 1) * 3_600_000 for day in range(days) for hour in hours)
        return dict.fromkeys(["root.f.a.kwh", "root.f.b.kwh"], dict.fromkeys(times, 1))

    rows = [
        f"2025-03-1{day} {hour:02}:00{offset},{device},1\n" for day in range(days) for hour in hours for device in "ab"
    ]
    content = "time,device,kwh\n" + "".join(rows[::direction])
    if hours[-1] == 0:
        assert "use --midnight end" in refusal(load, content, **BERLIN)
    else:
        assert load(content, **BERLIN).points == points(0)
    assert load(content, midnight="start", **BERLIN).points == points(0)
    assert load(content, midnight="end", **BERLIN).points == points(24)


@pytest.mark.parametrize(
    ("form", "pattern"), [("%F %R", None), ("%m/%d/%Y %I:%M %p", None), ("%d|%m|%Y %H:%M", "%d|%m|%Y %H:%M")]
)
def test_a_late_midnight_is_found_wherever_a_part_ends(load, monkeypatch, form, pattern):
    times = [datetime(2025, 3, 30, hour) for hour in (*range(12, 24), 0)]
    rows = [f"{time:{form}},{10 + row}\n" for row, time in enumerate(times)]
    content, options = "time,v\n" + "".join(rows), {"time_format": pattern, "separator": ",", **BERLIN}
    for part_rows in (11, 12, 13):
        monkeypatch.setattr(records, "BLOCK_BYTES", part_rows * len(rows[0]) + 8)
        assert "use --midnight end" in refusal(load, content, **options)
    assert load(content, midnight="end", **options).points["root.f.v"][ms("2025-03-30T22:00")] == 22


def test_a_doubt_about_the_zone_of_the_machine_stops_only_files_that_depend_on_it(db, monkeypatch):
    monkeypatch.setattr(import_command, "checked_machine_zone", lambda: MachineZone("Z", "TZ is unclear"))
    local = write_lines("local.csv", "time,v", "2025-07-01 08:00,1")
    assert "TZ is unclear: use --zone" in db.load_table(local, code=1)
    assert not db.exists()
    db.load_table(local, "--zone", "Europe/Berlin")
    db.load_table(write_lines("offset.csv", "time,v", "2025-07-01T08:00+01:00,2"))
    db.load_table(write_lines("stated.csv", "time (UTC),v", "2025-07-01 08:00,3"))
    assert db.select("time, v") == [(ms(f"2025-07-01T0{5 + v}:00"), v) for v in (1, 2, 3)]
