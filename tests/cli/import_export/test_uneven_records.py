"""Files whose records have more or fewer fields than their header."""

import csv
import io
import random
import re
import shlex
from datetime import UTC, datetime

import pytest

from iotdb_cluster.cli.import_export.files import records
from iotdb_cluster.cli.import_export.files.options import DataFileError
from tests.cli.import_export.import_database import write_lines

START_S = 1_773_532_800
TIMES = [START_S * 1000, (START_S + 3600) * 1000]
READINGS = {
    "root.f.temp": dict(zip(TIMES, (20.5, 20.6), strict=True)),
    "root.f.rh": dict(zip(TIMES, (41, 42), strict=True)),
}


def stamp(time_s):
    return f"{datetime.fromtimestamp(time_s, UTC):%Y-%m-%d %H:%M}"


def two_rows(header, form):
    """Return a file with `READINGS` in the place of `{v}`."""
    rows = (
        form.format(n=row + 1, t=stamp(time // 1000), unix=time // 1000, v=values).replace(
            "@", stamp(time // 1000)[11:]
        )
        for row, (time, values) in enumerate(zip(TIMES, ("20.5,41", "20.6,42"), strict=True))
    )
    return "\n".join([header, *rows, ""])


def advised_options(message):
    """Return the options of each `--names` that a message advises."""
    advice = re.findall(r"--skip-rows (\d+) --names ('[^']*'|[^\s;]+)", message)
    return [{"skip_rows": int(lines), "names": tuple(shlex.split(names)[0].split(","))} for lines, names in advice]


def readings(loaded):
    return {path: loaded.points.get(path) for path in READINGS}


@pytest.mark.parametrize(
    ("header", "form"),
    [
        ("created_at,temp,rh", "{t},{v},3.6"),
        ("time,temp,rh", "{t},{v},3.6"),
        ("time,temp,rh", "{unix},{v},3.6,"),
        ("time,temp,rh", "{t},{v},3.6,7,on"),
        ("time,wh,temp,rh", "{t},123456{n},{v},3.6"),
        ("time,wh,temp,rh", "{t},123456789{n},{v},3.6"),
        ("no,time,temp,rh", "{n},{t},{v},3.6"),
        ("date,time,temp,rh", "2026-03-15,@,{v},3.6"),
        ("Messzeit,temp,rh", "{t},{v},3.6"),
        ('"TIMESTAMP","temp","rh"', '"{t}",{v},3.6'),
    ],
)
def test_a_named_time_shows_that_the_last_columns_lack_their_names(load, header, form):
    number = header.count(",") + 2
    with pytest.raises(DataFileError, match=f"missing at the end, use --rename {number}=column_{number}") as error:
        load(two_rows(header, form))
    rename = dict(re.findall(r"--rename (\d+)=(\w+)", str(error.value)))
    loaded = load(two_rows(header, form), rename=rename | {str(number): "volts"})
    assert (readings(loaded), loaded.values["root.f.volts"], loaded.warnings) == (READINGS, [3.6, 3.6], [])


@pytest.mark.parametrize(
    ("header", "form", "is_guess"),
    [
        ('"time","temp","rh"', '"{n}",{t},{v}', 0),
        ("time,temp,rh", "{n},{unix},{v}", 0),
        ('"Messung","temp","rh"', '"{n}",{t},{v}', 0),
        ('"time","temp","rh","note"', '"{n}",{t},{v},', 0),
        ("time,temp,rh", "2026-03-15,@,{v}", 0),
        ("Messung,temp,rh", "{n},{t},{v}", 1),
        ('"temp","rh"', '"{t}",{v}', 1),
        ("temp,rh", "{t},{v}", 1),
    ],
)
def test_an_unnamed_first_column_needs_an_option_only_if_it_is_a_guess(load, header, form, is_guess):
    options = {}
    if is_guess:
        with pytest.raises(DataFileError, match="if they end at the last") as error:
            load(two_rows(header, form))
        options = advised_options(str(error.value))[1]
    loaded = load(two_rows(header, form), **options)
    assert (loaded.points, loaded.warnings) == (READINGS, [])


@pytest.mark.parametrize(
    ("header", "form", "choice"),
    [
        ("x,temp,rh", "{t},{v},3.6,7", 0),
        ('"sent_at","temp","rh"', '"{t}",{v},3.6', 0),
        ("site,x,temp,rh", "north,{t},{v},3.6", 0),
        ("temp,rh", "north,{t},{v}", 1),
    ],
)
def test_without_evidence_import_asks_where_the_names_belong(load, header, form, choice):
    content = "Logger 7\n" + two_rows(header, form)
    with pytest.raises(DataFileError, match="if the names start at the first column") as error:
        load(content)
    loaded = load(content, **advised_options(str(error.value))[choice])
    assert (readings(loaded), loaded.reasons, loaded.warnings) == (READINGS, [], [])


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (two_rows("time,temp,rh", "{t},20,5,41"), "decimal commas"),
        (two_rows("time,temp,rh", "2026-03-15,@,{v},3.6"), "share a name"),
        (two_rows("date,time,temp,rh", "{t},{v}"), "unclear which they lack"),
        (two_rows("no,time,temp,rh", "{t},{v}"), "unclear which they lack"),
        ("time temp rh\n1773532800 20.5 41\n1773532801 42\n1773532802 43\n", "blanks do not show"),
        (two_rows("time,temp,rh", "{t},{v}") * 2 + two_rows("time,kw", "{t},1") * 3, "another table"),
    ],
)
def test_values_that_may_be_out_of_place_are_not_imported(load, content, cause):
    with pytest.raises(DataFileError, match=cause):
        load(content)


@pytest.mark.parametrize(
    ("name", "times"),
    [
        ("created_at", [stamp(time // 1000) for time in TIMES]),
        ("time", [time // 1000 for time in TIMES]),
        ("date", ["2026-03-15", "2026-03-16"]),
    ],
)
def test_readings_with_two_decimals_are_not_taken_for_times_of_day(load, name, times):
    loaded = load(f"{name},temp,rh\n{times[0]},20.15,41.25,3.6\n{times[1]},20.35,42.25,3.6\n", rename={"4": "column_4"})
    assert loaded.values == {"root.f.temp": [20.15, 20.35], "root.f.rh": [41.25, 42.25], "root.f.column_4": [3.6, 3.6]}


def test_a_decimal_that_may_be_a_time_of_day_needs_an_option(load):
    with pytest.raises(DataFileError, match="if they end at the last"):
        load("time,temp\n2026-03-15,12.15,3.6\n2026-03-16,12.35,3.7\n")


def test_a_counter_without_a_name_is_not_skipped_as_row_numbers(load):
    assert load(two_rows("time,temp,rh", "{t},{v},12{n}"), rename={"4": "column_4"}).values["root.f.column_4"] == [
        121,
        122,
    ]


@pytest.mark.parametrize("name", ["runtime", "cycle_time", "UpTime", "Laufzeit", "hour"])
def test_a_duration_does_not_name_the_unnamed_times_before_it(load, name):
    content = two_rows(f"{name},temp,rh", "{t},7,{v}")
    with pytest.raises(DataFileError, match="if they end at the last") as error:
        load(content)
    loaded = load(content, **advised_options(str(error.value))[1])
    assert (readings(loaded), loaded.values[f"root.f.{name}"]) == (READINGS, [7, 7])


def test_a_year_does_not_name_the_unnamed_times_before_it(load):
    assert readings(load(two_rows("year,month,temp,rh", "{t},2026,3,{v}"))) == READINGS


def test_the_existing_table_shows_which_column_lacks_its_name(db):
    db.create("(temp DOUBLE, rh DOUBLE)")
    db.load_table(write_lines("a.csv", "x,temp,rh", "2026-03-15T00:00Z,20.5,41,3.6"), "--rename", "4=column_4")
    assert "warning" not in db.load_table(write_lines("b.csv", "temp,rh", "2026-03-15T01:00Z,20.6,42"))
    assert db.select("time, temp, rh, column_4") == [(TIMES[0], 20.5, 41, 3.6), (TIMES[1], 20.6, 42, None)]


@pytest.mark.parametrize("seed", range(24))
def test_omitted_last_cells_are_empty(load, monkeypatch, seed):
    rng = random.Random(seed)
    monkeypatch.setattr(records, "BLOCK_BYTES", rng.choice([700, 1 << 20]))
    separator, line_end = rng.choice(",;\t|"), rng.choice(["\n", "\r\n", "\r"])
    decimal = "." if separator == "," else rng.choice(".,")
    names = [f"v{index}" for index in range(rng.randint(2, 6))]
    names.insert(rng.randrange(len(names) + 1), "note")
    weights = [rng.choice([1, 1, 20]) for _ in names]
    text, expected = io.StringIO(), {}
    writer = csv.writer(text, delimiter=separator, lineterminator=line_end)
    writer.writerow(["time", *names])
    for time_s in range(START_S, START_S + 60 * 60, 60):
        (count,) = rng.choices(range(1, len(names) + 1), weights)
        cells = [stamp(time_s)]
        for name in names[:count]:
            value = rng.choice(["ok", f"a{separator}b", 'a "b"']) if name == "note" else rng.randrange(999) + 0.5
            expected.setdefault(f"root.f.{name}", {})[time_s * 1000] = value
            cells.append(str(value).replace(".", decimal))
        writer.writerow(cells)
    loaded = load(text.getvalue(), pad_short_rows=True)
    assert (loaded.points, loaded.reasons) == (expected, [])


@pytest.mark.parametrize(
    ("header", "rows"),
    [
        ("time,temp,rh,volts", ["20.5,41,3.6", "42,3.5"]),
        ("time,temp,rh,volts", ["20.5,41,3.6", "42,"]),
        ("time,temp,state,note", ["20.5,on,new filter", "20.6,cleaned"]),
        ("time,temp,state", ["20.5,7", "8", "20.7,off", "20.8,off"]),
    ],
)
def test_a_row_that_may_lack_a_cell_in_the_middle_needs_an_option(load, header, rows):
    lines = [f"{stamp(START_S + 60 * number)},{row}" for number, row in enumerate(rows)]
    width = header.count(",") + 1
    with pytest.raises(DataFileError, match=f"line 3 has {width - 1} of {width} fields.*--pad-short-rows"):
        load("\n".join([header, *lines, ""]))


def test_rows_that_can_lack_only_their_last_cell_need_no_option(load):
    loaded = load(two_rows("time,temp,rh,note", "{t},{v}") + "2026-03-16 00:00,,,new filter\n2026-03-17 00:00\n")
    assert (readings(loaded), loaded.values["root.f.note"], loaded.reasons) == (READINGS, ["new filter"], [])


@pytest.mark.parametrize("header", ["time,temp,rh,volts", "#time,temp,rh,volts", "time,temp,rh,volts,"])
def test_short_records_need_no_final_line_break(load, header):
    content = two_rows(header, "{t},{v}").replace("\n", "\n2026-03-14 00:00,,,3.6\n", 1).rstrip()
    loaded = load(content, pad_short_rows=True)
    assert (readings(loaded), loaded.values["root.f.volts"], loaded.reasons) == (READINGS, [3.6], [])


@pytest.mark.parametrize(
    "tail",
    [
        "2026-03-16 00:00,2",
        "Total,41.1\n",
        "2026-03-16 00:00,Logger restarted\n",
        "time,kw\n2026-03-16 00:00,7.5\n",
    ],
    ids=["cut off", "footer", "event", "another table"],
)
def test_short_lines_that_are_not_readings_are_rejected(load, tail):
    loaded = load(two_rows("time,temp,rh", "{t},{v}") + tail)
    assert (loaded.points, len(loaded.reasons)) == (READINGS, len(tail.splitlines()))


def test_a_rare_short_record_is_taken_for_a_damaged_one(load):
    rows = [f"{START_S + row},20.5,41" for row in range(200)]
    rows[50] = rows[50][:12]
    loaded = load("\n".join(["time,temp,rh", *rows, ""]))
    assert loaded.values["root.f.temp"] == [20.5] * 199
    assert loaded.reasons == ["Line '52': 2 fields where the header has 3"]
    assert load(f"time,temp,rh\n{rows[50]}\n", pad_short_rows=True).values == {"root.f.temp": [2]}
    with pytest.raises(DataFileError, match="line 2 has 2 of 3 fields"):
        load(f"time,temp,rh\n{rows[50]}\n")  # as in FILE.failed


@pytest.mark.parametrize("header", ["time\ttemp\tnote", "time\ttemp\tnote, if any"])
def test_decimal_commas_do_not_become_the_separator_of_uneven_records(load, header):
    rows = [f"{stamp(START_S + 60 * row)}\t2{row},5\tok" + "\tx" * (row % 4 == 3) for row in range(8)]
    loaded = load("\n".join([header, *rows]))
    assert loaded.values["root.f.temp"] == [20.5 + row for row in range(8) if row % 4 != 3]
    assert len(loaded.reasons) == 2
