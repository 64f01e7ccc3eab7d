"""Files from the Python and Java libraries of Apache TsFile 2.5.0, which differ from those of IoTDB."""

import random
from contextlib import closing
from datetime import date
from pathlib import Path
from typing import Any

import pytest

from iotdb_cluster.cli.tsfile.binary import TsFileError
from iotdb_cluster.cli.tsfile.pages import unlzo
from iotdb_cluster.cli.tsfile.reader import TsFileReader
from tests.cli.tsfile.samples import write_python_samples as content

SAMPLES = Path(__file__).parent / "samples"


def read(path: Path) -> tuple[dict[tuple[Any, str, int], Any], list[str]]:
    errors: list[str] = []
    with closing(TsFileReader(path, errors.append)) as reader:
        points = {
            (block.device, name, time): value
            for block in reader.blocks()
            for name, _, column in block.fields
            for time, value in zip(block.times.tolist(), column.tolist(), strict=True)
            if value is not None
        }
    return points, errors


def stored(value: Any) -> Any:
    if isinstance(value, date):
        return int(f"{value:%Y%m%d}")
    return value.encode() if isinstance(value, str) else value


@pytest.mark.parametrize("sample", content.SETTINGS)
def test_reader_decodes_tables_written_by_python_tsfile_library(sample: str) -> None:
    expected = {
        (("pumps", content.site(row)) if content.site(row) else ("pumps",), name, row): stored(value)
        for row in range(content.ROWS)
        for name, value in content.fields(row, sample).items()
    }
    assert read(SAMPLES / f"{sample}.tsfile") == (expected, [])


def test_reader_decodes_camel_and_rlbe_written_by_java_library() -> None:
    points, errors = read(SAMPLES / "java_encodings.tsfile")
    assert points == {
        ("root.j.d", name, row): content.fields(row)[kind]
        for name, kind in {"camel": "double", "rlbe_double": "double", "rlbe_float": "float"}.items()
        for row in range(content.ROWS)
        if kind in content.fields(row)
    }
    # The encoder stored 1.5, NaN, 1.5 as 1.5, 0, 1.5.
    assert errors == ["root.j.d.camel_nan, times 0 to 2: corrupt: the values of a page do not match its statistics"]


@pytest.mark.slow
@pytest.mark.parametrize("sample", ["python_camel_lzo", "java_encodings"])
def test_corrupt_tsfile_is_reported_without_crash(sample: str, tmp_path: Path) -> None:
    rng, path, reported = random.Random(1), tmp_path / "mutated", 0
    for _ in range(60):
        data = bytearray((SAMPLES / f"{sample}.tsfile").read_bytes())
        data[rng.randrange(len(data) // 2)] ^= rng.randrange(1, 256)
        path.write_bytes(data)
        try:
            reported += any("camel_nan" not in error for error in read(path)[1])
        except TsFileError:
            reported += 1
    assert reported >= 20  # the statistics cannot reveal every change


def test_lzo_output_is_bounded() -> None:
    stream = b"\x12a" + b"\x20\x00\x01\x00\x00" + b"\x11\x00\x00"  # a literal, 289 repeats, the end
    assert unlzo(stream, 290) == b"a" * 290
    with pytest.raises(ValueError, match="outside the page"):
        unlzo(stream, 289)
