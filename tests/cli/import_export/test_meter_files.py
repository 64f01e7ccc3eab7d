"""The layouts of meter exports: a column per interval, counted hours, intervals, and clocks without summer time."""

from collections.abc import Callable
from datetime import datetime, timedelta, timezone
from pathlib import Path
from zoneinfo import ZoneInfo

import openpyxl
import pytest

from iotdb_cluster.cli.import_export.files import records
from iotdb_cluster.cli.import_export.files.options import DataFileError
from tests.cli.import_export.offline_import import ImportedData

Load = Callable[..., ImportedData]
HOUR = 3_600_000
MADRID = {"zone": ZoneInfo("Europe/Madrid"), "zone_name": "Europe/Madrid", "zone_given": True}


def ms(text: str) -> int:
    return round(datetime.fromisoformat(text).timestamp() * 1_000)


def clock(minutes: int) -> str:
    return f"{minutes // 60:02}:{minutes % 60:02}"


def table(*rows: list) -> str:
    return "".join(",".join(map(str, row)) + "\n" for row in rows)


@pytest.mark.parametrize(
    ("header", "count", "first"),
    [
        (lambda n: f"[{clock(30 * n + 30)}]", 48, 1),
        (lambda n: clock((30 * n + 30) % 1_440), 48, 1),
        (lambda n: f"{n}:00:00", 24, 0),
        (lambda n: f"{clock(15 * n)} - {clock(15 * n + 15)}", 96, 0),
        (lambda n: f"{(n + 11) % 12 + 1}:00 {'AP'[n // 12]}M", 24, 0),
        (lambda n: clock(30 * n).replace(":", ""), 48, 0),
        (lambda n: f"H{n + 1:02}", 24, 1),
        (lambda n: f"Period {n + 1}", 48, 1),
        (lambda n: n + 1, 24, 1),
    ],
)
def test_a_column_per_interval_is_one_series(load: Load, header: Callable, count: int, first: int) -> None:
    days = ([f"2019-11-{13 + day}", *(day * count + n + 0.5 for n in range(count))] for day in range(2))
    loaded = load(table(["Date", *map(header, range(count))], *days))
    times = {ms("2019-11-13T00:00Z") + (first + n) * 24 * HOUR // count: n + 0.5 for n in range(2 * count)}
    assert loaded.points == {"root.f.value": times}


@pytest.mark.parametrize("date", ["%Y-%m-%d", "%d.%m.%Y", "%Y%m%d", "%Y,%m,%d"])
@pytest.mark.parametrize(("first", "step"), [(6, 1), (2, 1), (6, 8), (12, 2)])
def test_columns_after_midnight_are_on_the_next_day(load: Load, date: str, first: int, step: int) -> None:
    hours = range(first, first + 25 if step == 8 else first + 24, step)
    days = [datetime(2025, 10, day, tzinfo=MADRID["zone"]) for day in (27, 31)]
    days.insert(0, datetime(2025, 3, 29, tzinfo=MADRID["zone"]))  # the clocks skip hour 26
    cells = [[hour + 0.5 if (day.month, hour) != (3, 26) else "" for hour in hours] for day in days]
    header = ["year,month,day" if "," in date else "Date", *(clock(hour % 24 * 60) for hour in hours)]
    loaded = load(table(header, *([day.strftime(date), *row] for day, row in zip(days, cells, strict=True))), **MADRID)
    assert loaded.points == {
        "root.f.value": {
            round((day + timedelta(hours=hour)).timestamp() * 1_000): cell
            for day, row in zip(days, cells, strict=True)
            for hour, cell in zip(hours, row, strict=True)
            if cell
        }
    }


@pytest.mark.parametrize("header", ["8:00,10:00,12:00,2:00", "23:00,05:00,11:00,17:00", "10:00,11:00,8:00,9:00"])
def test_columns_whose_day_is_unclear_are_refused(load: Load, header: str) -> None:
    with pytest.raises(DataFileError, match="unclear to which day"):
        load(f"Date,{header}\n2019-11-13,1,2,3,4\n")
    assert len(load(f"Date,{header}\n2019-11-13,1,2,3,4\n", wide=True).points) == 4


@pytest.mark.parametrize("hours", [sorted(range(24), key=str), list(range(23, -1, -1)), [1, 9, 5]])
def test_shuffled_columns_are_on_the_same_day(load: Load, hours: list[int]) -> None:
    loaded = load(table(["Date", *(f"{hour}:00" for hour in hours)], ["2019-11-13", *hours]))
    assert loaded.points == {"root.f.value": {ms("2019-11-13T00Z") + hour * HOUR: hour for hour in hours}}


def test_headers_like_times_are_not_examined_in_rows_with_a_time(load: Load) -> None:
    text = "time,a 1:10,a 1:20,a 1:50,b 1:15,b 1:25,b 1:30\n2019-11-13 10:00,1,2,3,4,5,6\n"
    assert len(load(text).points) == 6


def test_a_days_meter_is_in_every_row_and_its_total_in_one(load: Load) -> None:
    text = table(
        ["MPAN", "Day", "Total", "kWh 08:00", "kvarh 08:00", "kWh 16:00", "kvarh 16:00", "kWh 24:00", "kvarh 24:00"],
        [11, 20191113, 6, 1, 4, 2, 5, 3, 6],
        [12, 20191113, 9, "", "", 9, "", "-", ""],
    )
    loaded = load(text, device_columns=("MPAN",))
    assert {path.replace("`", ""): values for path, values in loaded.values.items()} == {
        "root.f.11.Total": [6],
        "root.f.11.kWh": [1, 2, 3],
        "root.f.11.kvarh": [4, 5, 6],
        "root.f.12.Total": [9],
        "root.f.12.kWh": [9],
    }


@pytest.mark.parametrize("meters", [[7], [7, 8]])
def test_whole_readings_of_a_day_are_stored_once(load: Load, meters: list[int]) -> None:
    rows = ([m, 2076, f"2019-11-{day}", 1.5, 2.5, 3.5, m * day] for m in meters for day in (13, 14, 15))
    loaded = load(table(["k", "Account", "Date", "08:00", "16:00", "24:00", "Pieces"], *rows), device_columns=("k",))
    values = {path.replace("`", ""): cells for path, cells in loaded.values.items()}
    assert values["root.f.7.Pieces"] == [91, 98, 105]
    assert values["root.f.7.Account"] == [2076] * 9


def test_ratios_are_no_times_of_day(load: Load) -> None:
    assert len(load("Date,Dilution 1:10,Dilution 1:20,Dilution 1:50\n2019-11-13,1,2,3\n").points) == 3


def test_quotes_around_every_cell_of_a_day_do_not_make_strings(load: Load) -> None:
    text = '"Date","08:00","16:00","24:00"\n"2019-11-13 00:00:00","1.5","2.5","3.5"\n'
    assert load(text).values == {"root.f.value": [1.5, 2.5, 3.5]}


def test_a_workbook_has_times_as_headers(load: Load, tmp_path: Path) -> None:
    workbook = openpyxl.Workbook()
    workbook.active.append(["Date", *(datetime(2000, 1, 1, hour).time() for hour in range(24))])
    workbook.active.append([datetime(2019, 11, 13), *range(24)])
    workbook.save(tmp_path / "f.xlsx")
    assert load(tmp_path / "f.xlsx").points == {"root.f.value": {ms("2019-11-13T00Z") + n * HOUR: n for n in range(24)}}


def test_other_numbered_columns_stay_apart(load: Load) -> None:
    row = ["2019-11-13", *range(24)]
    assert len(load(table(["Date", *(f"sensor{n + 1}" for n in range(24))], row)).points) == 24
    assert len(load(table(["Date", *(f"H{n + 1}" for n in range(24))], row), wide=True).points) == 24
    assert len(load(table(["time", *(f"H{n + 1}" for n in range(24))], ["2019-11-13 10:00", *range(24)])).points) == 24


DAYS = {"2025-03-30": 23, "2025-10-26": 25}


@pytest.mark.parametrize("change", DAYS)
@pytest.mark.parametrize("first", [0, 1])
@pytest.mark.parametrize("form", ["rows", "parts", "columns"])
def test_hours_are_counted_from_midnight(
    load: Load, monkeypatch: pytest.MonkeyPatch, change: str, first: int, form: str
) -> None:
    monkeypatch.setattr(records, "BLOCK_BYTES", 400)
    days = {f"{change[:8]}{int(change[8:]) + step}": 24 if step else DAYS[change] for step in (-1, 0, 1)}
    hours = [(day, first + hour) for day, count in days.items() for hour in range(count)]
    text = table(["Fecha", "Hora", "v"], *([day, hour, n] for n, (day, hour) in enumerate(hours)))
    if form == "parts":
        text = text.replace("Fecha", "year,month,day").replace("-", ",")
    elif form == "columns":
        values = {key: n for n, key in enumerate(hours)}
        numbers = range(first, first + 25)
        rows = ([day, *(values.get((day, hour), "") for hour in numbers)] for day in days)
        text = table(["Fecha", *(f"H{hour}" for hour in numbers)], *rows)
    loaded = load(text, **MADRID)
    midnight = round(datetime.fromisoformat(hours[0][0]).replace(tzinfo=MADRID["zone"]).timestamp() * 1_000)
    assert list(loaded.points.values()) == [{midnight + (first + n) * HOUR: n for n in range(len(hours))}]
    assert not loaded.reasons


@pytest.mark.parametrize(
    ("day", "hours", "midnight"),
    [
        ("2025-03-30", [1, *range(3, 25)], "+01:00"),
        ("2025-03-30", [1, 2, *range(4, 25)], "+01:00"),
        ("2025-10-26", [1, 2, *range(2, 25)], "+02:00"),
        ("2025-10-26", list(range(1, 9)), "+02:00"),
        ("2025-10-26", [float(hour) for hour in range(1, 26)], "+02:00"),
    ],
    ids=["clock skips 2", "clock skips 3", "clock repeats 2", "unfinished day", "decimals"],
)
def test_other_numberings_give_consecutive_hours(load: Load, day: str, hours: list[float], midnight: str) -> None:
    loaded = load(table(["date", "hour", "v"], *([day, hour, n] for n, hour in enumerate(hours))), **MADRID)
    assert loaded.points == {"root.f.v": {ms(f"{day}T00:00{midnight}") + (n + 1) * HOUR: n for n in range(len(hours))}}


def test_a_day_of_25_hours_needs_its_zone(load: Load) -> None:
    with pytest.raises(DataFileError, match="26/10/2025 has 25 hours in the file, but 24 in UTC: use --zone"):
        load(table(["Fecha", "Hora", "v"], *(["26/10/2025", hour, hour] for hour in range(1, 26))))


@pytest.mark.parametrize(
    ("header", "cells"),
    [
        ("Energy consumption time period", "2024-03-14\xa0{0}:00\xa0to 2024-03-14 {1}:00"),
        ("MTU", '"14.03.2024 {0} - 14.03.2024 {1}"'),
        ("period", "2024-03-14T{0}Z/2024-03-14T{1}Z"),
        ("time", "2024-03-14 {0} – {1}"),
        ("date,slot", "2024-03-14,{0}-{1}"),
    ],
)
def test_an_interval_is_stored_at_its_start(load: Load, header: str, cells: str) -> None:
    rows = ([cells.format(clock(15 * n), clock(15 * n + 15)), n] for n in range(4))
    loaded = load(table([header, "v"], *rows))
    assert loaded.points == {"root.f.v": {ms("2024-03-14T00:00Z") + n * HOUR // 4: n for n in range(4)}}


def test_offsets_and_shifts_are_not_intervals(load: Load) -> None:
    loaded = load(table(["time", "shift"], *([f"2024-03-14 0{n}:00-05:00", "06:00 - 14:00"] for n in range(4, 8))))
    assert loaded.points == {"root.f.shift": {ms(f"2024-03-14T0{n}:00-05:00"): "06:00 - 14:00" for n in range(4, 8)}}


def test_a_time_that_does_not_exist_is_refused_with_options_that_work(load: Load) -> None:
    content = table(["time", "level"], *([f"2016-03-27 0{hour}:30:00", hour] for hour in (1, 2, 4)))
    explanation = r"2016-03-27 02:30:00 does not exist in Europe/Madrid, .* --zone \+01:00 .* --shift-skipped-times"
    with pytest.raises(DataFileError, match=explanation):
        load(content, **MADRID)
    standard = load(content, zone=timezone(timedelta(hours=1))).points["root.f.level"]
    assert standard == {ms(f"2016-03-27T0{hour}:30+01:00"): hour for hour in (1, 2, 4)}
    shifted = load(content, shift_skipped_times=True, **MADRID).points["root.f.level"]
    assert shifted == {ms(f"2016-03-27T0{hour}:30Z"): level for hour, level in enumerate((1, 2, 4))}


@pytest.mark.parametrize(
    ("header", "rows"),
    [
        ("time,v", [f"2016-03-27 0{hour}:00,1" for hour in range(5)]),
        ("time,v", [f"2016-03-27 0{hour}:00,1" for hour in (0, 2, 4)]),
        ("time,tz,v", ["2016-03-27 02:30,Europe/Madrid,1"]),
        ("time,v", ["2016-03-26 12:00+01:00,1", "2016-03-27 02:30,1"]),
    ],
)
def test_a_skipped_time_is_found_wherever_its_zone_comes_from(load: Load, header: str, rows: list[str]) -> None:
    with pytest.raises(DataFileError, match=r"02:[03]0 does not exist"):
        load("\n".join([header, *rows]), **MADRID)


def test_times_with_an_offset_and_dates_alone_are_never_skipped(load: Load) -> None:
    mixed = load("time,v\n2016-03-26 12:00,1\n2016-03-27 02:30+01:00,2\n", **MADRID)
    assert mixed.points == {"root.f.v": {ms("2016-03-26T11:00Z"): 1, ms("2016-03-27T01:30Z"): 2}}
    daily = load("date,v\n2018-11-04,1\n", zone=ZoneInfo("America/Sao_Paulo"))
    assert daily.points == {"root.f.v": {ms("2018-11-04T01:00-02:00"): 1}}


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("NEM12", b"100,NEM12,202401010000,A,B\n200,6001234567,E1,1,E1,N1,1,kWh,30,\n300,20240101,0.1,0.2\n900\n"),
        ("NEM12", b"200,6001234567,E1,1,E1,N1,1,kWh,30,\r\n300,20240101,0.1,0.2\r\n"),
        ("Green Button", b'<?xml version="1.0"?>\n<feed xmlns:espi="http://naesb.org/espi">'),
        ("XML", '<?xml version="1.0"?><a/>'.encode("utf-16")),
        ("EDIFACT", b"UNA:+.? 'UNB+UNOC:3+99"),
        ("SQLite", b"SQLite format 3\0\x10\x00\xff\xfe\x81"),
        ("binary COPY", b"PGCOPY\n\xff\r\n\0"),
    ],
)
def test_other_formats_are_refused_by_name(load: Load, name: str, content: bytes) -> None:
    with pytest.raises(DataFileError, match=f"this is .*{name}.*, which import cannot read: "):
        load(content)


def test_dotted_codes_are_text(load: Load) -> None:
    def types(name: str, cells: list[str]) -> str:
        rows = ([1_700_000_000 + n, cell, n] for n, cell in enumerate(cells))
        return load(table(["time", name, "v"], *rows)).types[f"root.f.{name}"]

    assert types("pos", ["1.1", "1.2", "1.10"] * 2) == types("firmware", ["1.1", "1.10"]) == "TEXT"
    assert types("kw", ["1.1", "1.10", "1.05"] * 2) == types("kw", ["1.1", "1.10"]) == "DOUBLE"


@pytest.mark.parametrize("steps", [1, 4])
def test_advice_names_a_column_of_dotted_codes(load: Load, steps: int) -> None:
    rows = ([1_700_000_000 + n, code, f"{n}.{len(code)}"] for n in range(steps) for code in ("1.1", "1.10"))
    text = table(["time", "pos", "kw"], *rows)
    with pytest.raises(DataFileError, match="pos distinguishes the rows: use --device-column pos"):
        load(text)
    assert len(load(text, device_columns=("pos",)).points) == 2
