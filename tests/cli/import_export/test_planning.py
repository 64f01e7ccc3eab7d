"""Tests how import detects the dialect, time column, names and types of CSV files."""

from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from iotdb_cluster.cli.import_export.files.batch import ImportBatch, ValueCounts
from iotdb_cluster.cli.import_export.files.column_input import column_inputs
from iotdb_cluster.cli.import_export.files.conflicts import explain_conflict
from iotdb_cluster.cli.import_export.files.convert import convert_part
from iotdb_cluster.cli.import_export.files.options import DataFileError, Options
from iotdb_cluster.cli.import_export.files.overwrites import OverwriteDetector
from iotdb_cluster.cli.import_export.files.plan import no_existing_series
from iotdb_cluster.cli.import_export.files.planned_input import ImportReporter, InputScan
from iotdb_cluster.cli.import_export.files.planning import plan_file
from iotdb_cluster.cli.import_export.files.sources import InputSource
from iotdb_cluster.common.precision import PER_SECOND
from iotdb_cluster.common.value_types import ClientType

FILE = "f.csv"


def read(tmp_path: Path, content: str | bytes, name: str = FILE, **options: Any) -> tuple[dict[str, Any], ImportBatch]:
    """Convert a small file. Return its values by series and UTC time, and the batch."""
    path = tmp_path / name
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    import_options, reporter = Options(**options), ImportReporter(print)
    inputs = column_inputs([InputSource(path, name)], import_options, reporter, no_existing_series)
    with closing(OverwriteDetector(inputs, last_wins=import_options.last_wins)) as overwrites:
        overwrites.search(reporter)
        if overwrites.example is not None:
            raise DataFileError(explain_conflict(overwrites.example, overwrites.conflicts, import_options))
    (batch,) = inputs[0].batches(InputScan())
    series = {}
    for tablet in batch.tablets:
        times = [datetime.fromtimestamp(time / 1000, UTC).isoformat()[:16] for time in tablet.times.tolist()]
        for measurement, column in zip(tablet.shape.measurements, tablet.columns, strict=True):
            cells = [cell.decode() if isinstance(cell, bytes) else cell for cell in column.tolist()]
            series[f"{tablet.device}.{measurement}"] = dict(zip(times, cells, strict=True))
    return series, batch


EXPECTED_SERIES = {
    "root.f.temp": {"2021-03-04T10:00": 20.5, "2021-03-14T10:05": 21.0},
    "root.f.state": {"2021-03-04T10:00": "ok", "2021-03-14T10:05": "Störung"},
}
CSV_VARIANTS = {
    "clean": "time,temp,state\n2021-03-04 10:00,20.5,ok\n2021-03-14 10:05,21,Störung\n",
    "semicolons and decimal commas": "time;temp;state\n2021-03-04 10:00;20,5;ok\n2021-03-14 10:05;21;Störung\n",
    "tabs, Windows line ends": "time\ttemp\tstate\r\n2021-03-04 10:00\t20.5\tok\r\n2021-03-14 10:05\t21\tStörung\r\n",
    "old Mac line ends": "time,temp,state\r2021-03-04 10:00,20.5,ok\r2021-03-14 10:05,21,Störung\r",
    "a line for the spreadsheet": "sep=;\ntime;temp;state\n2021-03-04 10:00;20.5;ok\n2021-03-14 10:05;21;Störung",
    "title, blank rows": "Plant,,\n,,\ntime,temp,state\n2021-03-04 10:00,20.5,ok\n\n2021-03-14 10:05,21,Störung\n,,",
    "comments and units": "# me\ntime,temp,state\n,°C,\n2021-03-04 10:00,20.5,ok\n2021-03-14 10:05,21,Störung\n",
    "all in quotes": '"time","temp","state"\n"2021-03-04 10:00","20.5","ok"\n"2021-03-14 10:05","21","Störung"\n',
    "blanks behind commas": "time, temp, state\n2021-03-04 10:00, 20.5, ok\n2021-03-14 10:05, 21 , \"Störung\"\n",
    "time last": "temp,state,time\n20.5,ok,2021-03-04 10:00\n21,Störung,2021-03-14 10:05\n",
    "date and clock": "Datum;Uhrzeit;temp;state\n04.03.2021;10:00;20,5;ok\n14.03.2021;10:05;21,0;Störung\n",
    "month first": "time,temp,state\n3/4/2021 10:00 AM,20.5,ok\n3/14/2021 10:05 AM,21,Störung\n",
    "Unix seconds": "timestamp,temp,state\n1614852000,20.5,ok\n1615716300,21,Störung\n",
    "an offset": "time,temp,state\n2021-03-04T12:00+02:00,20.5,ok\n2021-03-14T10:05Z,21,Störung\n",
    "full paths": "Time,root.f.temp,root.f.state\n2021-03-04 10:00,20.5,ok\n2021-03-14 10:05,21,Störung\n",
    "declared": "Time,root.f.temp(DOUBLE),root.f.state(TEXT)\n2021-03-04 10:00,20.5,ok\n2021-03-14 10:05,21,Störung\n",
    "row numbers": '"","time","temp","state"\n"1","2021-03-04 10:00",20.5,"ok"\n"2","2021-03-14 10:05",21,"Störung"\n',
}  # fmt: skip


@pytest.mark.parametrize("kind", CSV_VARIANTS)
def test_csv_dialect_variants_import_identical_series(tmp_path: Path, kind: str) -> None:
    assert read(tmp_path, CSV_VARIANTS[kind])[0] == EXPECTED_SERIES


@pytest.mark.parametrize("mark", ["", "\ufeff"])
def test_text_is_utf8_with_or_without_a_byte_order_mark(tmp_path: Path, mark: str) -> None:
    assert read(tmp_path, mark + CSV_VARIANTS["clean"])[0] == EXPECTED_SERIES


@pytest.mark.parametrize(
    ("encoding", "line"), [("utf-16", 1), ("utf-16-le", 1), ("utf-16-be", 1), ("utf-32", 1), ("cp1252", 3)]
)
def test_another_encoding_needs_the_option(tmp_path: Path, encoding: str, line: int) -> None:
    content = CSV_VARIANTS["clean"].encode(encoding)
    with pytest.raises(DataFileError, match=f"line {line}: the text is not UTF-8; .*--encoding"):
        read(tmp_path, content)
    assert read(tmp_path, content, encoding=encoding)[0] == EXPECTED_SERIES


@pytest.mark.parametrize(("encoding", "tail"), [(None, b"\xe4r\n"), ("utf-8", b"\xc3"), ("cp1252", b"\x81\n")])
def test_an_invalid_byte_in_the_last_of_many_lines_is_found(tmp_path: Path, encoding: str | None, tail: bytes) -> None:
    rows = "".join(f"{1_700_000_000 + row},{'é' * 50}\n" for row in range(30_000))
    content = f"time,note\n{rows}1800000000,".encode(encoding or "utf-8") + tail
    with pytest.raises(DataFileError, match=r"line 30002: the text is not .*--encoding"):
        read(tmp_path, content, encoding=encoding)


@pytest.mark.parametrize("actual", ["utf-8-sig", "utf-16"])
def test_an_encoding_that_contradicts_the_byte_order_mark_is_refused(tmp_path: Path, actual: str) -> None:
    with pytest.raises(DataFileError, match=r"line 1: .*--encoding"):
        read(tmp_path, CSV_VARIANTS["clean"].encode(actual), encoding="latin-1")


TOWNS = "day,town,a\n2021-01-01,Rome,1\n2021-01-01,Oslo,2\n2021-01-02,Rome,3\n2021-01-02,Oslo,4\n"


@pytest.mark.parametrize(
    ("content", "hint"),
    [
        ("time,a\n3/4/2021,1\n5/4/2021,2\n", "--time-format day-first or month-first"),
        ("time;a\n2021-01-01;1.234\n2021-01-02;2.345\n", "--decimal"),
        ('time,a\n2021-01-01,"1,234"\n', "--decimal"),
        ("time,a\n44259.5,1\n", "--time-format"),
        ("start,end,a\n2021-01-01 10:00,2021-01-01 11:00,1\n", "--time start"),
        ("x,y\n1.5,2\n", "--time NAME"),
        ("2021-01-01,1\n2021-01-02,2\n", "--names"),
        ("time,a\n" + "".join(f"2021-01-{day:02},{day}\n" for day in range(1, 30)) + "2021-01-30,about 5\n", "--null"),
        (TOWNS, "--device-column town"),
        ("time,имя\n2021-01-01,Привет\n".encode("cp1251"), "--encoding"),
        ("", "Empty file!"),
        ("Time,root.a.b.c\n", "No records!"),
    ],
)  # fmt: skip
def test_ambiguous_csv_fails_with_one_line_hint(tmp_path: Path, content: str | bytes, hint: str) -> None:
    with pytest.raises(DataFileError) as error:
        read(tmp_path, content)
    assert hint in str(error.value)
    assert "\n" not in str(error.value)


def test_import_options_resolve_ambiguous_csv(tmp_path: Path) -> None:
    slashes = "time,a\n3/4/2021,1\n"
    assert list(read(tmp_path, slashes, time_format="day-first")[0]["root.f.a"]) == ["2021-04-03T00:00"]
    assert list(read(tmp_path, slashes, time_format="month-first")[0]["root.f.a"]) == ["2021-03-04T00:00"]
    thousands = "time;a\n2021-01-01;1.234\n"
    assert read(tmp_path, thousands, decimal=",")[0] == {"root.f.a": {"2021-01-01T00:00": 1234}}
    assert read(tmp_path, thousands, decimal=".")[0] == {"root.f.a": {"2021-01-01T00:00": 1.234}}
    assert set(read(tmp_path, TOWNS, device_columns=("town",), device="root.t")[0]) == {
        "root.t.Rome.a",
        "root.t.Oslo.a",
    }
    no_names = "2021-01-01,1\n2021-01-02,2\n"
    assert read(tmp_path, no_names, names=("time", "x"))[0] == {
        "root.f.x": {"2021-01-01T00:00": 1, "2021-01-02T00:00": 2}
    }
    renamed = read(tmp_path, "time,a,b\n2021-01-01,1,2\n", rename={"a": "root.x.y.z", "b": ""})[0]
    assert renamed == {"root.x.y.z": {"2021-01-01T00:00": 1}}


def test_import_infers_type_from_all_values_of_a_column(tmp_path: Path) -> None:
    rows = ("n/a,20,1,true,4711_001,007", "#DIV/0!,20.5,ok,FALSE,4712_001,008", '"1,013.5",-,2,true,4713_001,009')
    content = "Time,p,t,note,on,serial,code\n" + "".join(f"{index},{row}\n" for index, row in enumerate(rows))
    _, batch = read(tmp_path, content)
    (tablet,) = batch.tablets
    names = [kind.name for kind in tablet.shape.types]
    assert names == ["DOUBLE", "DOUBLE", "TEXT", "BOOLEAN", "TEXT", "TEXT"]
    assert [column.tolist() for column in tablet.columns] == [
        [None, None, 1013.5],
        [20.0, 20.5, None],
        [b"1", b"ok", b"2"],
        [True, False, True],
        [b"4711_001", b"4712_001", b"4713_001"],
        [b"007", b"008", b"009"],
    ]


@pytest.mark.parametrize("other", ["12", "1.1", '"1,5"', '"1 234"', "ok"])
@pytest.mark.parametrize("is_first", [False, True])
def test_codes_keep_their_zeros_beside_any_other_value(tmp_path: Path, other: str, is_first: bool) -> None:
    cells = ["007", "07", "7", "008", "009"]
    cells.insert(0 if is_first else len(cells), other)
    _, batch = read(tmp_path, "Time,code\n" + "".join(f"{index},{cell}\n" for index, cell in enumerate(cells)))
    assert batch.tablets[0].columns[0].tolist() == [cell.strip('"').encode() for cell in cells]


def test_decimals_that_are_padded_with_zeros_are_numbers(tmp_path: Path) -> None:
    _, batch = read(tmp_path, "Time,kw\n1,007.5\n2,012.0\n3,0\n")
    assert batch.tablets[0].columns[0].tolist() == [7.5, 12.0, 0.0]


def test_rejected_rows_are_reported_with_line_numbers(tmp_path: Path) -> None:
    content = (
        'Time,Device,i(INT32),t(TEXT)\n1,root.e,1,"x\ny"\n2,root.e,2.5,y\n\n3,,3,z\n4,root.e,4,a,b\nsoon,root.e,5,z\n'
    )
    _, batch = read(tmp_path, content)
    assert (batch.rows, batch.counts) == (5, ValueCounts(read=11, stored=2, rejected=9))
    assert [(rejection.line, rejection.record) for rejection in batch.refused] == [
        (4, "2,root.e,2.5,y"),
        (6, "3,,3,z"),
        (7, "4,root.e,4,a,b"),
        (8, "soon,root.e,5,z"),
    ]
    assert batch.refused[0].reason == "Line '4', column 'root.e.i': '2.5' can't convert to 'INT32'"


def test_local_times_use_the_utc_offset_of_their_date(tmp_path: Path) -> None:
    hours = ["2021-01-04 12:00", "2021-07-04 12:00", "2021-10-31 02:30", "2021-10-31 02:00", "2021-10-31 03:00"]
    content = "Time,root.f.a\n" + "".join(f"{hour},{index}\n" for index, hour in enumerate(hours))
    actual = read(tmp_path, content, zone=ZoneInfo("Europe/Berlin"), zone_given=True)[0]
    assert list(actual["root.f.a"]) == [
        "2021-01-04T11:00",
        "2021-07-04T10:00",
        "2021-10-31T00:30",
        "2021-10-31T01:00",  # the time decreases, so this is the repeated hour
        "2021-10-31T02:00",
    ]


def test_headers_are_converted_to_valid_measurement_names(tmp_path: Path) -> None:
    content = 'time,Größe (mm),PT08.S1(CO),"x y",Температура,温度,start,x_y\n2021-01-01,1,2,3,4,5,6,7\n'
    names = ["Grosse_mm", "PT08_S1_CO", "x_y", '"Температура"', "温度", "start_", "x_y_2"]
    assert list(read(tmp_path, content)[0]) == [f"root.f.{name}" for name in names]


def test_import_uses_names_and_types_of_existing_series(tmp_path: Path) -> None:
    path = tmp_path / FILE
    path.write_text('Time,root.d.temperature,"root.d.""I14.4"""\n1,20,1\n2,20.5,2\n')
    existing = {
        "t1": ("t1", ClientType.FLOAT),
        "temperature": ("t1", ClientType.FLOAT),
        '"I14.4"': ('"I14.4"', ClientType.INT64),
    }
    plan = plan_file(InputSource(path, FILE), Options())
    assert [
        (f"{device}.{name}", kind) for _, device, name, kind in plan.destinations((), lambda _: existing) or ()
    ] == [
        ("root.d.t1", ClientType.FLOAT),
        ('root.d."I14.4"', ClientType.INT64),
    ]


def times_in(tmp_path: Path, precision: str, *cells: object) -> list[int]:
    """Return the timestamps that import sends for these time cells to a server with the given precision."""
    path = tmp_path / FILE
    path.write_text("Time,root.d.a\n" + "".join(f"{cell},{index}\n" for index, cell in enumerate(cells)))
    plan = plan_file(InputSource(path, FILE), Options(precision=precision))
    (batch,) = (convert_part(plan, part, lambda _: {}) for part in plan.parts())
    times: list[int] = batch.tablets[0].times.tolist()
    return times


def test_imported_times_are_truncated_to_server_precision(tmp_path: Path) -> None:
    cells = ("2021-01-01T00:00:00.000000001Z", "2021-01-01T00:00:00.000000002Z")
    for precision, expected in (("ns", [1, 2]), ("us", [0, 0]), ("ms", [0, 0])):
        start = 1_609_459_200 * PER_SECOND[precision]
        assert [time - start for time in times_in(tmp_path, precision, *cells)] == expected


@pytest.mark.parametrize("precision", ["ms", "us", "ns"])
@pytest.mark.parametrize("written", [(0, 864_000_000), (20_210_304, 20_210_305), (7, 864_000_000_000)])
def test_small_numeric_timestamps_are_imported_in_server_precision(
    tmp_path: Path, precision: str, written: tuple[int, int]
) -> None:
    assert times_in(tmp_path, precision, *written) == list(written)
    seconds = 1_614_852_000  # recognizable as Unix seconds
    assert times_in(tmp_path, precision, seconds, seconds + 60)[0] == seconds * PER_SECOND[precision]


def test_nanosecond_import_accepts_only_years_1678_to_2261(tmp_path: Path) -> None:
    times = times_in(tmp_path, "ns", "1 Jan 1678", "31 Dec 2261", "1 Jan 2263")
    assert [round(1970 + time / 31_556_952e9) for time in times] == [1678, 2262]


def test_import_splits_wide_rows_into_tablets_of_1000_columns(tmp_path: Path) -> None:
    _, batch = read(tmp_path, "time," + ",".join(f"s{index}" for index in range(1_500)) + "\n1" + ",2" * 1_500 + "\n")
    assert [len(tablet.columns) for tablet in batch.tablets] == [1_000, 500]
    assert (batch.rows, batch.counts.stored) == (1, 1_500)


def test_exact_duplicate_rows_are_not_a_conflict(tmp_path: Path) -> None:
    day = "2021-01-01 10:00,Rome,1\n2021-01-01 11:00,Rome,2\n2021-01-01 12:00,Rome,3\n"
    series, batch = read(tmp_path, f"time,town,a\n{day}{day}")
    assert list(series["root.f.a"].values()) == [1, 2, 3]
    assert (batch.rows, batch.counts.stored) == (6, 12)


def test_time_column_may_mix_dates_and_numeric_timestamps(tmp_path: Path) -> None:
    series, _ = read(tmp_path, "Time,root.f.a\n60000,1\n1970-01-01T00:02Z,2\n")
    assert series == {"root.f.a": {"1970-01-01T00:01": 1, "1970-01-01T00:02": 2}}


def test_decimal_columns_are_not_mistaken_for_time_of_day(tmp_path: Path) -> None:
    series, _ = read(tmp_path, "date,open,rain,at\n17-Sep-2003,29.76,0.00,00:00\n18-Sep-2003,12.30,0.00,00:00\n")
    assert {name: list(values.values()) for name, values in series.items()} == {
        "root.f.open": [29.76, 12.3],
        "root.f.rain": [0.0, 0.0],
    }


QUARTER_HOUR_ROWS = [f"20.03.2021 {index // 4:02}:{15 * (index % 4):02};{index}" for index in range(96)]

USGS = "# USGS\n#\nsite\tdatetime\t69_060\n5s\t20d\t14n\n01\t2021-03-20 00:00\t7\n02\t2021-03-20 00:15\t8\n"


@pytest.mark.parametrize(
    ("content", "first"),
    [
        ("time;x;y\n" + "".join(f"{row},5;{n},25\n" for n, row in enumerate(QUARTER_HOUR_ROWS)), {"x": 0.5, "y": 0.25}),
        ("year,doy,hour,min,x\n2021,79,0,0,1.5\n2021,79.0,13,5,2\n", {"x": 1.5}),
        ("   yyyy  mm  rain\n             mm\n   2021   3   1.5\n   2021   4  ---\n", {"rain": 1.5}),
        ("STATION;MESS_DATUM;x\n44;2021032000;   1.5\n44;2021032001;   2.5\n", {"STATION": 44, "x": 1.5}),
        (USGS, {"site": b"01", "69_060": 7}),
        (",7738,7739\n2021-03-20 00:00,1,2\n2021-03-20 00:05,3,4\n", {"7738": 1, "7739": 2}),
        ("week,x\n2021-W11,1\n2021-W12,2\n", {"x": 1}),
        ("day,x\n2021-079,1\n2021-080,2\n", {"x": 1}),
    ],
    ids=["decimal commas everywhere", "day of the year", "letters of a date", "hours without signs", "widths of fields",
         "numbers as names", "weeks", "ISO days of the year"],
)  # fmt: skip
def test_import_reads_time_layouts_of_public_data_sets(tmp_path: Path, content: str, first: dict[str, object]) -> None:
    path = tmp_path / FILE
    path.write_text(content)
    (batch,) = (convert_part(plan, part, lambda _: {}) for plan in [plan_file(InputSource(path, FILE), Options())]
                for part in plan.parts())  # fmt: skip
    (tablet,) = batch.tablets
    assert not batch.refused
    first_time = datetime.fromtimestamp(tablet.times[0] / 1000, UTC)
    assert f"{first_time:%Y-%m-%d %H:%M}" in ("2021-03-20 00:00", "2021-03-01 00:00", "2021-03-15 00:00")
    actual = {name: column.tolist()[0] for name, column in zip(tablet.shape.measurements, tablet.columns, strict=True)}
    assert actual == first
