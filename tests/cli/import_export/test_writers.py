"""The export writers against cell-by-cell formatting, over pages with recurring and with distinct values."""

import io
import random
from datetime import datetime
from pathlib import Path
from zoneinfo import ZoneInfo

import pyarrow.parquet
import pytest

from iotdb_cluster.cli.client.connection import PageColumn, ResultPage
from iotdb_cluster.cli.import_export.exporter import output_format, write_pages
from iotdb_cluster.cli.import_export.files import writers
from iotdb_cluster.cli.import_export.files.sources import open_decompressed
from iotdb_cluster.cli.import_export.files.writers import ExportField, ExportStyle, create_writer
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.value_types import ClientType, DataType

ZONE = ZoneInfo("Europe/Berlin")
CLOCK_CHANGE_MS = 1_743_296_400_000
FIELDS = [
    ExportField("t", ClientType.TIMESTAMP),
    ExportField("s", ClientType.STRING),
    ExportField("v", ClientType.DOUBLE),
]
NUMBERS = {
    None: "",
    0.5: "0.5",
    -3.0: "-3.0",
    2e9: "2000000000.0",
    1e22: "1e+22",
    float("nan"): '"NaN"',
    float("-inf"): "-Infinity",
}
STRINGS = {None: "", "": '""', "a,\n": '"a,\n"', 'b"': '"b"""', "=1+1": '"\'=1+1"', "＝a": '"\'＝a"', "é": '"é"'}


def pages_of(seed: int) -> list[list[tuple]]:
    rng = random.Random(seed)
    pages = []
    for size in rng.choices([0, 1, 5, 200], k=20):
        times = rng.sample([None, *range(CLOCK_CHANGE_MS - 500, CLOCK_CHANGE_MS + 500)], rng.choice([1, 3, 1_001]))
        numbers = rng.sample([*NUMBERS, 0.0, -0.0], 4) + [n / 4 for n in range(rng.choice([0, 900]))]
        strings = rng.sample(list(STRINGS), 2)
        pages.append([(rng.choice(times), rng.choice(strings), rng.choice(numbers)) for _ in range(size)])
    return [*pages, [(None, None, None)]]


def write(file_format: str, pages: list[list[tuple]]) -> io.BytesIO:
    file = io.BytesIO()
    writer = create_writer(file_format, file, FIELDS, ExportStyle(zone=ZONE))
    for rows in pages:
        writer.write([Column.of(field.type.stored_type, [row[i] for row in rows]) for i, field in enumerate(FIELDS)])
    writer.close()
    return file


@pytest.mark.parametrize("seed", range(5))
def test_csv_has_every_cell_in_its_form(seed: int) -> None:
    def line(time: int | None, text: str | None, number: float | None) -> str:
        iso = "" if time is None else datetime.fromtimestamp(time / 1_000, ZONE).isoformat(timespec="milliseconds")
        return f"{iso},{STRINGS[text]},{NUMBERS.get(number, repr(number))}\n"

    pages = pages_of(seed)
    assert write("csv", pages).getvalue().decode() == "t,s,v\n" + "".join(line(*row) for rows in pages for row in rows)


def test_parquet_keeps_all_pages_across_row_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writers, "ROW_GROUP_BYTES", 9_000)
    pages = pages_of(1)
    file = pyarrow.parquet.ParquetFile(write("parquet", pages))
    table = file.read()
    stored = zip(table["t"].cast("int64").to_pylist(), table["s"].to_pylist(), table["v"].to_pylist(), strict=True)
    assert repr(list(stored)) == repr([row for rows in pages for row in rows])
    assert 1 < file.num_row_groups < len(pages)


@pytest.mark.parametrize("name", ["a.xlsx", "a.XLS", "a.ods", "a.tsv", "a.csv.zip", "a.feather", "a.xml.gz", "a.pdf"])
def test_export_warns_of_the_extension_of_another_format(name: str) -> None:
    warnings: list[str] = []
    assert output_format(None, Path(name), warnings.append) == "csv"
    assert [f"so {name} is CSV" in warning for warning in warnings] == [True]
    assert output_format("csv", Path(name), pytest.fail) == "csv"


def test_export_chooses_the_format_by_the_last_known_extension() -> None:
    names = {"a": "csv", "a.txt": "csv", "a.json.csv": "csv", "a.jsonl.xz": "jsonl", "a.parquet.tmp": "parquet"}
    assert {name: output_format(None, Path(name), pytest.fail) for name in names} == names
    notes: list[str] = []
    assert output_format(None, Path("root.plant.boiler"), notes.append) == "csv"
    assert "so root.plant.boiler is CSV" in notes[0]


@pytest.mark.parametrize("suffix", [".GZ", ".zst", ".bz2", ".xz"])
def test_export_compresses_as_the_extension_says(tmp_path: Path, suffix: str) -> None:
    path = tmp_path / f"a.csv{suffix}"
    page = ResultPage([PageColumn("v", Column.of(DataType.INT32, [7]))], 1)
    write_pages(iter([page, page]), path, "csv", ExportStyle())
    stream, raw = open_decompressed(path)
    with stream, raw:
        assert stream is not raw
        assert stream.read() == b"v\n7\n"
