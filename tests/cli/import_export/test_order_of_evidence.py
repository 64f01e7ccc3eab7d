"""Weaker evidence about a file never overrides stronger evidence; it can only cause a warning or a question."""

import shlex
from datetime import UTC, date, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

from iotdb_cluster.cli.import_export import import_command
from iotdb_cluster.cli.import_export.files import date_orders, records
from iotdb_cluster.cli.import_export.files.options import DataFileError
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
def test_a_guessed_order_has_a_warning(load, form, days):
    content, points = profile("time", form, days)
    loaded = load(content)
    assert loaded.points == points
    assert "--time-format" in loaded.warnings[0]


def test_yearly_readings_keep_the_usual_order(load):
    content, points = profile("time", "%d.%m.%y", " ".join(f"{year}-10-15" for year in range(2019, 2026)), 1440)
    assert load(content).points == points


@pytest.mark.parametrize(
    ("headers", "cells", "values", "warnings"),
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
        ("energy", "1,234 kWh", [1.234], 1),
        ("a;b;c", "1.5;1,5;1,234", [1.5, 1.5, 1.234], 1),
    ],
)
def test_signs_and_decimal_separators(load, headers, cells, values, warnings):
    loaded = load(f"time;{headers}\n2025-03-01;{cells}\n")
    assert [value for (value,) in loaded.values.values()] == values
    assert len(loaded.warnings) == warnings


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


def test_a_choice_between_clocks_with_unknown_names_has_a_warning(load):
    loaded = load("Date,Run time,Clock time,v\n2025-03-01,00:10:00,08:00:00,1\n")
    assert loaded.warnings[0].endswith("--time 'Date,Clock time'")


def test_a_header_with_the_day_after_the_year_has_a_warning(load):
    content, points = profile("time (yyyy-dd-mm)", "%Y-%d-%m", MONTHLY)
    loaded = load(content, time_format=shlex.split(load(content).warnings[0])[-1])
    assert (loaded.points, loaded.warnings) == (points, [])


@pytest.mark.parametrize("header", ["Time (min)", "Time [h]"])
def test_a_time_unit_that_import_lacks_has_a_warning(load, header):
    assert "convert them to seconds" in load(f"{header},v\n10,1\n").warnings[0]


def test_numbers_under_a_qualified_name_are_a_clock_only_if_the_date_is_not_enough(load):
    daily = load("Date,Log time,v\n2025-03-01,130,1\n2025-03-02,145,2\n")
    assert daily.points["root.f.Log_time"] == {ms("2025-03-01"): 130, ms("2025-03-02"): 145}
    assert daily.warnings[0].endswith("--time 'Date,Log time'")
    frequent = load("Date,Log time,v\n2025-03-01,130,1\n2025-03-01,145,2\n")
    assert frequent.points == {"root.f.v": {ms("2025-03-01T01:30"): 1, ms("2025-03-01T01:45"): 2}}


@pytest.mark.parametrize(("zone", "warnings"), [("UTC", 1), ("CET", 0)])
def test_a_zone_option_that_contradicts_the_header_has_a_warning(load, zone, warnings):
    loaded = load(f"Time ({zone}),v\n2025-03-01 10:00,1\n", **BERLIN)
    assert loaded.points == {"root.f.v": {ms("2025-03-01T09:00"): 1}}
    assert len(loaded.warnings) == warnings


@pytest.mark.parametrize(
    ("header", "number", "time"),
    [("Time (s)", 2000, 2e6), ("Time [ms]", 200_000_000, 2e8), ("Time [ms]", 1_710_000_000, 1.71e12)],
)
def test_a_header_gives_the_unit_of_numbers_that_are_not_recent_unix_times(load, header, number, time):
    loaded = load(f"{header},v\n{number},1\n")
    assert loaded.points == {"root.f.v": {time: 1}}
    assert "--time-format" in loaded.warnings[0]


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
            assert command in load(content, time=columns).warnings[0]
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
        (warning,) = load(content, time=tuple(flow_time.split(",")), rename=rename).warnings
        assert f"column Level Value is not stored at the times of column {own_column}" in warning

    points = {}
    for command in warning.partition("once for each, with ")[2].split("; then with "):
        time, *renamed = shlex.split(command)[1::2]
        loaded = load(content, time=tuple(time.split(",")), rename=dict(text.split("=") for text in renamed))
        assert (loaded.reasons, loaded.warnings) == ([], [])
        points |= loaded.points
    step_ms = 100_000 if level_time == "Level ts" else 60_000
    start_ms = 1_741_942_000_000 if level_time == "Level ts" else ms("2025-03-14T09:00")
    assert points["root.f.Flow_Value"] == {ms(f"2025-03-14T08:0{row}"): 10.25 + row for row in range(3)}
    assert points["root.f.Level_Value"] == {start_ms + row * step_ms: 20.5 + row for row in range(3)}


@pytest.mark.parametrize("first_levels", [",", "{time},7"], ids=["empty", "equal"])
def test_times_that_differ_only_late_in_the_file_have_a_warning(load, first_levels):
    rows = [f"{time},1,{first_levels.format(time=time)}" for time in range(1_741_942_000, 1_741_942_600)]
    content = "\n".join(["flow_time,flow,level_time,level", *rows, "1741943000,1,1741943005,8"])
    assert "column level is not stored at the times" in load(content, time=("flow_time",)).warnings[0]


@pytest.mark.parametrize("header", ["start,end,a,b", "time,a,b,last_seen", "a,b,time,received_at"])
def test_a_second_time_without_values_of_its_own_has_no_warning(load, header):
    names = header.split(",")
    row = ",".join("1.25" if len(name) == 1 else f"2025-03-14 08:0{index}" for index, name in enumerate(names))
    for time in (name for name in names if len(name) > 1):
        assert load(f"{header}\n{row}\n", time=(time,)).warnings == []


def test_signals_with_equal_times_need_no_option(load):
    loaded = load("Time,a,Time,b\n2025-03-14 08:00,1,2025-03-14 08:00,2\n")
    assert (loaded.values, loaded.warnings) == ({"root.f.a": [1], "root.f.b": [2]}, [])


@pytest.mark.parametrize(("direction", "offset", "days"), [(1, "", 3), (-1, "", 3), (1, "+01:00", 1)])
@pytest.mark.parametrize(("hours", "warnings"), [((6, 12, 18, 0), 1), ((6, 12, 18, 24), 0), ((0, 6, 12, 18), 0)])
def test_a_midnight_that_follows_its_day_has_a_warning(load, direction, offset, days, hours, warnings):
    rows = [
        f"2025-03-1{day} {hour:02}:00{offset},{device},1\n" for day in range(days) for hour in hours for device in "ab"
    ]
    loaded = load("time,device,kwh\n" + "".join(rows[::direction]), **BERLIN)
    assert [warning.endswith("24:00") for warning in loaded.warnings] == [True] * warnings


def test_a_doubt_about_the_zone_of_the_machine_stops_only_files_that_depend_on_it(db, monkeypatch):
    monkeypatch.setattr(import_command, "checked_machine_zone", lambda: MachineZone("Z", "TZ is unclear"))
    local = write_lines("local.csv", "time,v", "2025-07-01 08:00,1")
    assert "TZ is unclear: use --zone" in db.load_table(local, code=1)
    assert not db.exists()
    db.load_table(local, "--zone", "Europe/Berlin")
    db.load_table(write_lines("offset.csv", "time,v", "2025-07-01T08:00+01:00,2"))
    db.load_table(write_lines("stated.csv", "time (UTC),v", "2025-07-01 08:00,3"))
    assert db.select("time, v") == [(ms(f"2025-07-01T0{5 + v}:00"), v) for v in (1, 2, 3)]
