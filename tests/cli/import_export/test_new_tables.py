"""The tags and types that import gives a new table, and the round trip of tables through export."""

import random
from pathlib import Path

import pytest

from tests.cli.import_export.import_database import ImportDatabase, fetch, write_lines
from tests.support.commands import run_iotdb

pytestmark = pytest.mark.slow

T0 = 1_741_939_200_000
STRINGS = [
    "",
    "NA",
    "null",
    " a ",
    "007",
    "1,5",
    'a"b',
    "x\ny",
    "=1+1",
    "C:\\",
    'a\\"b',
    "größe",
    "a;b;c",
    "true",
    "it's",
]
TEXTS = ["'" + text.replace("'", "''") + "'" for text in STRINGS]
LITERALS = {
    "BOOLEAN": ["true", "false"],
    "INT32": ["0", "-2147483648", "2147483647"],
    "INT64": ["1", "9007199254740993", "-9223372036854775807"],
    "FLOAT": ["0.1", "20", "3.4e38"],
    "DOUBLE": ["0.1", "20", "1e22", "1.234", "5e-324", "CAST('NaN' AS DOUBLE)", "CAST('-Infinity' AS DOUBLE)"],
    "TEXT": TEXTS,
    "STRING": TEXTS,
    "BLOB": ["X''", "X'007f'"],
    "TIMESTAMP": ["0", str(T0)],
    "DATE": ["'2024-02-29'", "'1000-01-01'"],
}
NAMES = ["device", "value", "state", "tag", "plant_id", "date", "year", "tz", "21ti1001", "a.b", "p (kw)", "x,y", "°c"]


def tags(db: ImportDatabase) -> list[str]:
    return [name for name, _, category in fetch(db.tables, f"DESC {db.name}.m") if category == "TAG"]


def export(db: ImportDatabase, query: str, file: str) -> str:
    result = run_iotdb("export", "-p", str(db.tree.port), "--database", db.name, query, "--types", "-o", file)
    assert result.returncode == 0, result.stderr
    return file


@pytest.mark.parametrize("seed", range(21))
def test_export_and_import_restore_schema_and_rows(db: ImportDatabase, seed: int) -> None:
    rng = random.Random(seed)
    kinds = [*["STRING TAG"] * 4, *["STRING ATTRIBUTE"] * 2, *(f"{kind} FIELD" for kind in LITERALS)]
    columns = [(name, rng.choice(kinds)) for name in rng.sample(NAMES, rng.randint(1, 9))]
    columns.insert(rng.choice([0, len(columns)]), (rng.choice(["time", "seen"]), "TIMESTAMP TIME"))
    db.create("(" + ", ".join(f'"{name}" {kind}' for name, kind in columns) + ")")
    times = [str(time) for time in (-1, 0, T0, T0 + 1, T0 + 999)]
    choices = [times if kind.endswith(" TIME") else ["NULL", *LITERALS[kind.split()[0]]] for _, kind in columns]
    rows = [f"({', '.join(map(rng.choice, choices))})" for _ in range(rng.choice([1, 3, 25]))]
    names = ", ".join(f'"{name}"' for name, _ in columns)
    db.tables.execute(f"INSERT INTO {db.name}.m({names}) VALUES {', '.join(rows)}")

    def contents(table: str) -> tuple[list, list]:
        stored = fetch(db.tables, f"SELECT * FROM {db.name}.{table}")
        return fetch(db.tables, f"DESC {db.name}.{table}"), sorted(map(repr, stored))

    for form in "csv", "jsonl", "parquet":
        db.load("--table", form, export(db, "m", f"m.{form}"))
        assert contents(form) == contents("m"), form


def test_exported_queries_carry_the_categories_of_plain_columns(db: ImportDatabase) -> None:
    db.create("(a TAG, b TAG, model ATTRIBUTE, v INT32)")
    db.tables.execute(f"INSERT INTO {db.name}.m VALUES ({T0}, 'x', 'y', 'z', 1)")
    for query, header in {
        "SELECT a AS c, m.b, model FROM m WHERE time > 1 - 1d": "c(STRING TAG),b(STRING TAG),model(STRING ATTRIBUTE)",
        "SELECT a, upper(b) AS b, model FROM m": "a(STRING TAG),b(STRING),model(STRING)",
        "WITH m AS (SELECT 'x' AS a) SELECT a FROM m": "a(STRING)",
    }.items():
        assert Path(export(db, query, "f.csv")).read_text().splitlines()[0] == header
    export(db, "SHOW TABLES", "f.csv")
    db.run(export(db, "m", "f.csv"), "--device", f"root.{db.name}")
    assert fetch(db.tree, f"SELECT v FROM root.{db.name}.x.y") == [(T0, 1)]


@pytest.mark.parametrize(
    ("header", "first", "second", "expected"),
    [
        ("Tag,Value", "flow,1", "temp,2", ["tag"]),
        ("sensor,metric,value,unit", "a,flow,1,l", "b,temp,2,K", ["sensor", "metric"]),
        ("PLANT_ID,SOURCE_KEY,kw", "41,a,1", "41,b,2", ["plant_id", "source_key"]),
        ("turbineName,kw", "a,1", "b,2", ["turbinename"]),
        ("Station,serial,kw", "north,007,1", "north,007,2", ["station", "serial"]),
        ("id,batch_id,meter,machine,status", "1,7,5,on,a", "2,7,5,on,a", []),
    ],
)
def test_tags_are_detected(db: ImportDatabase, header: str, first: str, second: str, expected: list[str]) -> None:
    db.load_table(write_lines("f.csv", f"time,{header}", f"{T0},{first}", f"{T0 + 1},{second}"))
    assert tags(db) == expected


def test_import_asks_about_a_column_that_may_identify_devices(db: ImportDatabase) -> None:
    file = write_lines("f.csv", "time,ID,v", *(f"{T0 + row},{row % 2},{row}" for row in range(6)))
    assert "use --tag ID to keep them apart, or --wide" in db.load_table(file, code=1)
    assert not db.exists()
    db.load_table(file, "--wide")
    db.load_table(write_lines("g.csv", "time,ID,plant_id,v", f"{T0 + 9},1,41,1"))
    assert tags(db) == []


def test_a_second_plant_does_not_replace_the_first(db: ImportDatabase) -> None:
    files = [write_lines(f"{plant}.csv", "time,plant_id,kw", f"{T0},{plant},1.5") for plant in (41, 42)]
    assert not any("warning" in db.load_table(file) for file in (*files, files[0]))
    assert db.select("plant_id, kw") == [("41", 1.5), ("42", 1.5)]


def test_a_user_who_cannot_read_can_import_with_replace(db: ImportDatabase) -> None:
    db.create("(v DOUBLE)")
    db.tables.execute("CREATE USER collector 'secret-1234'")
    db.tables.execute(f"GRANT INSERT ON {db.name}.m TO USER collector")
    arguments = write_lines("f.csv", "time,v", f"{T0},1"), "-u", "collector", "-pw", "secret-1234"
    assert "use --replace" in db.load_table(*arguments, code=1)
    db.load_table(*arguments, "--replace")
    assert db.select("v") == [(1,)]


def test_a_tag_of_one_file_is_a_tag_in_all(db: ImportDatabase) -> None:
    db.load_table(write_lines("a.csv", "time,site,v", f"{T0},,1"), write_lines("b.csv", "time,site,v", f"{T0},b,2"))
    assert db.select("v, site") == [(1, None), (2, "b")]


def test_numbers_stay_numbers_beside_a_switch(db: ImportDatabase) -> None:
    header = "entity_id,state,last_changed"
    rows = f"t,9.5,{T0}", f"t,21.5,{T0 + 1}", f"p,on,{T0}", f"t,unavailable,{T0 + 2}"
    assert "4 values read = 3 stored + 1 empty" in db.load_table(write_lines("a.csv", header, *rows))
    db.load_table(write_lines("b.csv", header, f"p,off,{T0 + 1}"))
    assert db.select("entity_id, state, state__text") == [
        ("p", None, "off"),
        ("p", None, "on"),
        ("t", 9.5, None),
        ("t", 21.5, None),
        ("t", None, None),
    ]


def test_advice_names_the_column_that_resolves_most_conflicts(db: ImportDatabase) -> None:
    rows = [f"{T0 + time},{ship},{(time + ship) % 2},{ship}.{time}" for time in range(20) for ship in range(9)]
    file = write_lines("f.csv", "time,ship,gear,knots", *rows, f"{T0},0,1,0.5")
    assert "ship distinguishes most of the rows: first use --tag ship;" in db.load_table(file, code=1)


def test_whole_numbers_get_a_type_that_later_files_can_write(db: ImportDatabase) -> None:
    header = "time,rain,pulses,order_no,big,level(INT32)"
    db.load_table(
        write_lines("a.csv", header, f"{T0},0,1,1,1,1"), write_lines("b.csv", "time,big", f"{T0 + 1},{2**60}")
    )
    db.load_table(write_lines("c.jsonl", f'{{"time":{T0 + 2},"rain":0.4,"pulses":{2**31},"wind":0}}'))
    doubles = dict.fromkeys(["rain", "pulses", "wind"], "DOUBLE")
    assert db.types() == {**doubles, "order_no": "INT64", "big": "INT64", "level": "INT32"}
    assert db.select("rain, pulses, big") == [(0, 1, 1), (0.4, 2**31, None), (None, None, 2**60)]
