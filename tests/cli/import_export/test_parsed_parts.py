"""An import that reuses the survey's numbers and times stores what one that parses the text again does."""

import random
from collections.abc import Callable
from pathlib import Path
from zoneinfo import ZoneInfo

import pyarrow as pa
import pyarrow.parquet
import pytest

from iotdb_cluster.cli.import_export.files import parsed_parts, planning, records
from iotdb_cluster.cli.import_export.files.formats import parquet
from iotdb_cluster.cli.import_export.files.options import DataFileError
from iotdb_cluster.cli.import_export.files.records import RecordBlock
from iotdb_cluster.common.value_types import ClientType
from tests.cli.import_export.offline_import import ImportedData

Load = Callable[..., ImportedData]
T0 = 1_741_939_200_000
USUAL = (["1.50", "2.25", "-0.0", "1e3", "", "-999.0", "16777217.000000001"], ["1", "0", "-999", "", "+5"])
RARE = ["007", "-0", "1e999", "x", "0x1f", "NA", '"3"', "3000000000", "9007199254740993", "1.5", "1,2"]


@pytest.fixture(autouse=True)
def small_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(records, "BLOCK_BYTES", 600)
    monkeypatch.setattr(planning, "KEPT_FILE_BYTES_MIN", 0)


@pytest.mark.parametrize("seed", [*range(8), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(8, 24))])
def test_kept_parts_give_the_same_result(load: Load, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    rng = random.Random(seed)
    minutes = [*range(90, 180, 5), *range(120, 210, 5)]  # through the repeated hour
    rows = [
        [f"2025-10-26 {minute // 60:02}:{minute % 60:02}", meter, *map(rng.choice, USUAL)]
        for minute in minutes
        for meter in ("a", '"b"')
    ]
    rng.choice(rows)[rng.randrange(4)] = rng.choice(["", *RARE])
    kinds = [ClientType.TEXT, ClientType.FLOAT, ClientType.DOUBLE, ClientType.INT32, ClientType.BOOLEAN]
    options = {
        "device_columns": ("meter",),
        "zone": ZoneInfo("Europe/Berlin"),
        "types": {name: rng.choice(kinds) for name in "xn" if rng.random() < 0.5},
        "nulls": rng.choice([(), (), ("-999",)]),
    }

    def outcome() -> str:
        try:
            return repr(load("time,meter,x,n\n" + "".join(",".join(row) + "\n" for row in rows), **options))
        except DataFileError as error:
            return str(error)

    kept = outcome()
    monkeypatch.setattr(parsed_parts, "KEPT_BYTES_MAX", 0)
    assert kept == outcome()


@pytest.mark.parametrize(("room", "is_parsed_again"), [(1 << 20, False), (2_000, True)])
def test_parts_are_parsed_again_only_without_room(
    load: Load, monkeypatch: pytest.MonkeyPatch, room: int, is_parsed_again: bool
) -> None:
    monkeypatch.setattr(parsed_parts, "KEPT_BYTES_MAX", room)
    lines: list[int] = []
    split = RecordBlock.cells
    monkeypatch.setattr(RecordBlock, "cells", lambda block, width: lines.append(block.line) or split(block, width))
    loaded = load("time,x\n" + "".join(f"{T0 + row},{row}.5\n" for row in range(200)))
    assert loaded.points == {"root.f.x": {T0 + row: row + 0.5 for row in range(200)}}
    assert (lines.count(max(lines)) > 1) == is_parsed_again


@pytest.mark.parametrize("kind", [ClientType.TEXT, ClientType.FLOAT])
def test_other_types_are_converted_from_the_text(load: Load, kind: ClientType) -> None:
    loaded = load(f"time,x\n{T0},16777217.000000001\n", types={"x": kind})
    assert loaded.values == {"root.f.x": ["16777217.000000001" if kind is ClientType.TEXT else 16777218]}


def test_dictionaries_of_parquet_give_the_tags_of_each_row(
    load: Load, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(parquet, "BATCH_ROWS", 70)
    meters = [None if row == 7 else f"m{row // 90}" for row in range(600)]
    rows = pa.table({"time": range(T0, T0 + 600), "meter": meters, "x": range(600)})
    pyarrow.parquet.write_table(rows, tmp_path / "f.parquet", row_group_size=300)
    loaded = load(tmp_path / "f.parquet", device_columns=("meter",))
    assert loaded.values == {
        f"root.f.{meter}.x": [row for row in range(600) if meters[row] == meter] for meter in set(meters) - {None}
    }
    assert len(loaded.reasons) == 1
