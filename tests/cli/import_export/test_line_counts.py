"""Every line and value of a file has one outcome, and no row is taken for a title or stored under another's header."""

import csv
import re
import shlex
from collections import Counter
from itertools import pairwise
from pathlib import Path
from random import Random

import pytest

from iotdb_cluster.cli.import_export import line_survey
from iotdb_cluster.cli.import_export.files import records
from iotdb_cluster.cli.import_export.files.options import DataFileError
from tests.cli.import_export.import_database import ImportDatabase, write_lines

TITLES = ("# Logger 12, firmware 3.1", "Export of the boiler room", "# Serial: X9", "Interval{0}600")


def stamp(step: int) -> str:
    return f"2026-02-{13 + step // 1_440:02} {step // 60 % 24:02}:{step % 60:02}"


def rows(steps: range, cells: str, separator: str = ",") -> str:
    return "".join(f"{stamp(step)},{cells}\n".replace(",", separator) for step in steps)


def summary(output: str, noun: str) -> dict[str, int]:
    (line,) = re.findall(rf"(?m)^[\d,]+ {noun} read = .*", output)
    return {word: int(number) for number, word in re.findall(r"(\d+) (?:lines |values )?(\w+)", line) if int(number)}


def generated_csv(random: Random) -> tuple[str, Counter[str], Counter[str], list[float]]:
    """Return a file, the outcomes of its lines and of its values, and the numbers that it stores."""
    separator = random.choice(",;\t")
    header = random.choice(["", "#"]) + separator.join(["time", "kw", "volts", "note"])
    head = [*(title.format(separator) for title in random.sample(TITLES, random.randrange(3))), header]
    if header.startswith("#"):
        head = [line for line in head if line.startswith("#")]
    lines, values, numbers = Counter(skipped=len(head)), Counter[str](), []
    text = [*head]
    for step in range(random.randrange(40, 90)):
        kind = random.choices(["row", "header", "empty", "time", "long"], [20, 1, 1, 1, 1])[0] if step > 3 else "row"
        if kind == "header":
            text.append(header)
            lines["skipped"] += 1
        elif kind == "empty":
            text.append(random.choice(["", " ", separator * 3, separator.join(['""'] * 4)]))
            lines["empty"] += 1
        else:
            note = random.choice(["ok", "", '"two\nlines"', '"a\n\nb"', f'"x\n{header}\ny"'])
            cells = [f"{step}.5", random.choice(["", "230.5"]) if step else "229.5", note if step else "ok"]
            cells += ["1.5"] * (kind == "long")
            text.append(separator.join(["2026-02-31 10:00" if kind == "time" else stamp(step), *cells]))
            outcome = "stored" if kind == "row" else "rejected"
            lines[outcome] += text[-1].count("\n") + 1
            values.update(outcome if cell or kind == "long" else "empty" for cell in cells)
            numbers += [step + 0.5] * (kind == "row")
    line_end = random.choice(["\n", "\r\n"])
    return line_end.join(text) + line_end, lines, values, numbers


@pytest.mark.parametrize("seed", range(16))
def test_the_counts_add_up_to_the_lines_and_values_of_a_file(
    db: ImportDatabase, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    random = Random(seed)
    monkeypatch.setattr(records, "BLOCK_BYTES", random.choice([300, 1 << 20]))
    text, lines, values, numbers = generated_csv(random)
    Path("f.csv").write_text(text, newline="")
    output = db.load_table("f.csv", "--zone", "UTC", "--wide", code=int(lines["rejected"] > 0))
    assert summary(output, "lines") == {"read": text.count("\n"), **lines}
    assert summary(output, "values") == {"read": values.total(), **values}
    assert db.select("kw") == [(number,) for number in numbers]


@pytest.mark.parametrize("seed", range(4))
def test_the_counts_add_up_to_the_lines_of_line_protocol(
    db: ImportDatabase, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    random = Random(seed)
    monkeypatch.setattr(line_survey, "CHUNK_BYTES", random.choice([100, 10_000]))
    forms = [
        ("stored", "m v=1.5 {}"),
        ("stored", 'm v=2.5,note="a\n\n# b" {}'),
        ("rejected", "m v=? {}"),
        ("skipped", "# a comment"),
        ("skipped", "# CONTEXT-RETENTION-POLICY:autogen"),
        ("empty", ""),
    ]
    chosen = [*forms, *random.choices(forms, k=60)]
    file = write_lines("f.lp", *(form.format(1_770_000_000 + step) for step, (_, form) in enumerate(chosen)))
    lines = Counter(outcome for outcome, form in chosen for _ in form.split("\n"))
    assert summary(db.load(file, code=1), "lines") == {"read": Path(file).read_text().count("\n"), **lines}
    assert len(db.select("v")) == sum(outcome == "stored" for outcome, _ in chosen)


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("f.sql", "--\n-- PostgreSQL database dump\nCOPY m (time, v) FROM stdin;\n2026-02-13\t1.5\n\\.\n", (1, 0, 4)),
        ("f.csv", "#datatype,dateTime,double,string\n,_time,_value,_field\n,2026-02-13,1.5,v\n\n", (1, 1, 2)),
        ("f.csv", "Meter 7\nDate,08:00,16:00,24:00\n2026-02-13,1.5,2.5,3.5\n\n2026-02-14,1,2,3", (2, 1, 2)),
    ],
)
def test_the_lines_of_rewritten_files_are_counted(db: ImportDatabase, name: str, text: str, expected: tuple) -> None:
    Path(name).write_text(text)
    counts = summary(db.load_table(name), "lines")
    assert counts["read"] == len(text.splitlines())
    assert tuple(counts.get(outcome, 0) for outcome in ("stored", "empty", "skipped")) == expected


def test_the_plan_names_the_header_and_shows_the_skipped_lines(load) -> None:
    part = "Hall 2\n\ntime,kw\n,kW\n"
    loaded = load(part + rows(range(3), "1.5") + part + rows(range(3, 5), "2.5"))
    assert (len(loaded.points["root.f.kw"]), loaded.reasons) == (5, [])
    assert loaded.inputs[0].describe()[2:8] == [
        "  header: line 3",
        "  skipped: line 1, above the table: Hall 2",
        "  skipped: line 4, below the header: ,kW",
        "  skipped: line 8, repeats a line around the header: Hall 2",
        "  skipped: line 10, repeats the header: time,kw",
        "  skipped: line 11, repeats a line around the header: ,kW",
    ]


def test_a_column_that_repeats_the_time_is_counted_as_skipped(load) -> None:
    counts = load(",time,kw\n1,2026-02-13,1.5\n2,2026-02-14,2.5\n").counts
    assert str(counts) == "4 values read = 2 stored + 0 empty + 0 rejected + 0 excluded by an option + 2 skipped"


@pytest.mark.parametrize("header", ["#Zeit;kW\n", "# Zeit;kW\n", "Zeit;kW\n"])
@pytest.mark.parametrize("sizes", [(1, 1), (3, 40), (144, 144, 144, 144, 144)])
def test_rows_above_a_repeated_header_are_stored(load, header: str, sizes: tuple[int, ...]) -> None:
    starts = [sum(sizes[:index]) for index in range(len(sizes) + 1)]
    blocks = (rows(range(start, stop), "4.5", ";") for start, stop in pairwise(starts))
    loaded = load("".join(f"# Turbine 3\n{header}{block}" for block in blocks))
    assert (len(loaded.points["root.f.kW"]), loaded.reasons) == (sum(sizes), [])


@pytest.mark.parametrize(
    ("first", "cells", "second", "later_cells"),
    [
        ("time,kw", "5", "time,kw,temp", "5,40"),
        ("time,kw,temp,rh,wind", "5,40,60,3", "time,kw", "5"),
        ("time,kw,temp", "5,40", "time,temp,kw", "40,5"),
        ("#time,kw,temp", "5,40", "#time,temp", "40"),
        ("time,state", "on", "time,kw,temp", "5,40"),
    ],
)
@pytest.mark.parametrize("count", [1, 30, 700])
def test_rows_under_different_headers_are_stored_by_name_or_rejected(
    load, first: str, cells: str, second: str, later_cells: str, count: int
) -> None:
    text = f"{first}\n{rows(range(count), cells)}{second}\n{rows(range(count, count + 600), later_cells)}"
    try:
        loaded = load(text)
    except DataFileError as error:
        refusal = str(error)
    else:
        refusal = ""
        stored = {time for points in loaded.points.values() for time in points}
        assert len(stored) + len(loaded.reasons) == count + 601
        assert set(loaded.values["root.f.kw"]) == {5}
    assert not refusal or re.search(rf"line {count + 2}\b.*split the file", refusal)


def test_rows_of_words_are_not_taken_for_units(load) -> None:
    text = "time,door\n" + "".join(f"Fri Feb 13 10:{minute:02}:00 2026,open\n" for minute in range(9))
    assert len(load(text, time_format="%a %b %d %H:%M:%S %Y").points["root.f.door"]) == 9


BLOCKS = "#Logger SN:77\n" + "".join(
    f"#INV{unit} SN:Q{unit}\n#Time;Pac;E-Day\n" + rows(range(3), f"{unit}.5,{unit}0,", ";") for unit in (1, 2, 3)
)


@pytest.mark.parametrize("options", [[], ["--skip-rows", "3", "--names", "time,pac,day,x"]])
def test_blocks_of_several_devices_are_refused_with_advice_that_keeps_all(db: ImportDatabase, options: list) -> None:
    Path("f.csv").write_text(BLOCKS)
    message = db.load_table("f.csv", *options, code=1)
    assert "line 7 starts another block" in message
    assert "--last-wins" not in message
    assert message.rstrip().endswith("otherwise split the file")  # E-Day differs too, but is a reading
    advice = shlex.split(re.findall("as in (--block-tag '.*')", message)[0])
    assert summary(db.load_table("f.csv", *advice), "lines") == {"read": 16, "stored": 9, "skipped": 7}
    assert db.select("inverter, pac") == [(f"INV{unit}", unit + 0.5) for unit in (1, 2, 3) for _ in range(3)]


def test_a_rejected_row_keeps_the_tag_of_its_block(db: ImportDatabase) -> None:
    Path("f.csv").write_text(BLOCKS + "2026-02-31 10:00;7.5;70;\n")
    assert "Line '17'" in db.load_table("f.csv", "--block-tag", r"sn=INV\d SN:(\w+)", code=1)
    failed = Path("f.csv.failed")
    failed.write_text(failed.read_text().replace("-31", "-21"))
    db.load_table(failed, "--block-tag", r"sn=INV\d SN:(\w+)")
    assert db.select("pac, sn")[-1] == (7.5, "Q3")


@pytest.mark.parametrize(
    ("option", "cause"),
    [
        ("unit", "expected NAME=REGEX"),
        ("unit=INV[12]", "no line above the block"),
        ("unit=INV|2026", "matches the row"),
    ],
)
def test_a_block_tag_that_does_not_fit_is_refused(load, option: str, cause: str) -> None:
    with pytest.raises(DataFileError, match=cause):
        load(BLOCKS, block_tag=option)


def test_repeated_groups_of_columns_become_devices(db: ImportDatabase) -> None:
    with Path("f.csv").open("w", newline="") as file:
        writer = csv.writer(file, delimiter=";")
        writer.writerow(["#Date", "Time", "INV", "Pac", "Udc1", "INV", "Pac", "Udc1", "Udc2"])
        writer.writerow(["13.02.2026", "10:00:00", 1, 110, 301, 2, 210, 302, 402])
        writer.writerow(["13.02.2026", "10:05:00", 1, 120, 303, "", "", "", ""])
    assert "use --group-column INV" in db.load_table("f.csv", code=1)
    assert summary(db.load_table("f.csv", "--group-column", "INV"), "lines") == {"read": 3, "stored": 2, "skipped": 1}
    assert db.select("inv, pac, udc1, udc2") == [("1", 110, 301, None), ("1", 120, 303, None), ("2", 210, 302, 402)]
    db.load("--table", "wide", "f.csv", "--wide")
    assert db.select("pac, pac_2", "wide") == [(110, 210), (120, None)]
