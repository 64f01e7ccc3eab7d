"""The TsFile reader: samples, deletions, the order of files, and invalid input."""

import os
import random
import shutil
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from iotdb_cluster.cli.tsfile.binary import TsFileError
from iotdb_cluster.cli.tsfile.directory import find_tsfiles
from iotdb_cluster.cli.tsfile.paths import ApachePathPattern, internal_node, internal_path, names_of
from iotdb_cluster.cli.tsfile.reader import TsFileReader
from iotdb_cluster.sql.names import display_path
from tests.support.tsfile_writer import write_tsfile

HERE = Path(__file__).parent
SAMPLES = sorted((HERE / "samples").glob("v*.tsfile"))
MUTATIONS = int(os.environ.get("TSFILE_MUTATIONS", "150"))


def read(path: Path, prefix_paths: bool | None = None) -> tuple[dict[tuple[str, str, int], Any], list[str]]:
    points, errors = {}, []
    with closing(TsFileReader(path, errors.append, prefix_paths)) as reader:
        for block in reader.blocks():
            for name, kind, column in block.fields:
                series = f"{block.device}.{name}"
                if not errors and path.name != "mutated":
                    series = display_path(f"{internal_path(str(block.device))}.{internal_node(name)}")
                cells = zip(block.times.tolist(), column.tolist(), strict=True)
                points |= {(series, kind.name, time): value for time, value in cells if value is not None}
    return points, errors


def times_of(path: Path, prefix_paths: bool | None = None) -> dict[str, list[int]]:
    points, errors = read(path, prefix_paths)
    assert errors == []
    times: dict[str, list[int]] = {}
    for series, _, time in sorted(points):
        times.setdefault(series, []).append(time)
    return times


@pytest.mark.parametrize("sample", SAMPLES, ids=lambda path: path.stem)
def test_tsfile_reader_returns_same_points_as_iotdb(sample: Path, expected: Callable[[Path], Any]) -> None:
    assert read(sample) == (expected(sample), [])


def test_tsfile_reader_decodes_every_encoding_and_multi_page_series() -> None:
    """The TsFile reader decodes every encoding, and series that span several pages.

    IoTDB 2.0.1 wrote these files from the formulas below.
    """
    points: dict[tuple[str, str, int], Any] = {}
    for sample in (HERE / "samples").glob("long_*.tsfile"):
        values, errors = read(sample)
        points |= values
        assert errors == []
    expected_points: dict[tuple[str, str, int], Any] = {}
    for kind in ("INT32", "INT64", "FLOAT", "DOUBLE"):
        is_integer = kind.startswith("INT")
        for encoding in ["plain", "rle", "ts_2diff", "gorilla", "chimp", "sprintz", "rlbe"] + ["zigzag"] * is_integer:
            for row in range(300):
                number = row * row * 7919 % 1009 // (1 + row % 3 * 50) + 1
                expected_points[f"root.long.d.{kind.lower()}_{encoding}", kind, 3 * row] = (
                    number - 200 if is_integer else number / 4
                )
    expected_points |= {("root.long.d.paged.a", "INT64", row): 2 * row for row in range(25_000) if row % 5}
    expected_points |= {
        ("root.long.d.paged.b", "INT32", row): row // 1_000 for row in [*range(100), *range(24_000, 25_000)]
    }
    assert points == expected_points


def test_tsfile_reader_applies_deletions_to_table_rows() -> None:
    """The TsFile reader omits the deleted rows and columns of a table.

    The rows are those that IoTDB 2.0.1 returns after deletions by tags and by time, and a dropped column.
    """
    rows, errors = {}, []
    for sample in (HERE / "samples").glob("table_*.tsfile"):
        with closing(TsFileReader(sample, errors.append)) as reader:
            for block in reader.blocks():
                for row, time in enumerate(block.times.tolist()):
                    cells = {name: column.tolist()[row] for name, _, column in block.fields}
                    rows[*block.device, time] = {name: cell for name, cell in cells.items() if cell is not None}
    assert errors == []
    assert rows == {
        ("pumps", "a", "1", 1): {"flow": 1.5, "note": b"x"},
        ("pumps", "a", "1", 2): {"flow": 2.5},
        ("pumps", "a", "1", 3): {},
        ("pumps", "a", "1", 4): {"flow": 4.5, "note": b"y"},
        ("pumps", "a", "1", 7): {},
        ("pumps", "a", "2", 2): {"flow": 20.5},
        ("pumps", "b", 1): {"flow": 100.5},
        ("pumps", None, "3", 2): {"note": b"w"},
    }


@pytest.mark.parametrize("sample", SAMPLES, ids=lambda path: path.stem)
def test_truncated_tsfile_is_rejected(sample: Path, tmp_path: Path) -> None:
    data = sample.read_bytes()
    for size in [*range(20), *range(20, len(data), 97), len(data) - 1]:
        (tmp_path / "cut").write_bytes(data[:size])
        with pytest.raises(TsFileError, match="truncated"):
            read(tmp_path / "cut")


def is_unprotected(key: tuple[str, str, int], value: Any, original: dict[tuple[str, str, int], Any]) -> bool:
    """Return whether the TsFile format has no redundancy that could reveal this changed point."""
    series, kind, time = key
    times = sorted(point[2] for point in original if point[:2] == (series, kind))
    if not times:
        return False
    if kind == "BLOB" or (kind in ("TEXT", "STRING") and times[0] < time < times[-1]):
        return True
    if key not in original:  # a timestamp inside a page has moved, without changing the order
        return times[0] < time < times[-1]
    if kind in ("FLOAT", "DOUBLE"):  # the last bits, or the last decimal of a lossy encoding
        is_lossy = any(encoding in series for encoding in ("_rle_", "_ts_2diff_", "_rlbe_"))
        largest = max(abs(cell) for point, cell in original.items() if point[0] == series)
        return bool(abs(value - original[key]) <= (0.05 if is_lossy else 1e-13 * largest))
    return False


@pytest.mark.slow
@pytest.mark.parametrize("sample", SAMPLES, ids=lambda path: path.stem)
def test_fuzzed_files_give_errors_instead_of_wrong_values(sample: Path, tmp_path: Path) -> None:
    data, mutated, rng = sample.read_bytes(), tmp_path / "mutated", random.Random(sample.name)
    mutated.write_bytes(data)
    original, refused = read(mutated)[0], 0
    for _ in range(MUTATIONS):
        changed, offset = bytearray(data), rng.randrange(len(data))
        size = rng.choice([1, 1, 1, 2, 8])
        flipped = bytes([data[offset] ^ 1 << rng.randrange(8)])
        changed[offset : offset + size] = rng.choice([flipped * size, rng.randbytes(size), b"\xff" * size, b""])
        mutated.write_bytes(changed)
        try:
            points, errors = read(mutated)
        except TsFileError:
            refused += 1
            continue
        refused += bool(errors)
        wrong = {key: value for key, value in points.items() if original.get(key) != value}
        assert all(is_unprotected(key, value, original) for key, value in wrong.items()), (offset, wrong)
        assert errors or len(points) == len(original), offset
    assert refused > MUTATIONS // 2


def test_fuzzed_deletion_files_raise_only_tsfile_errors(tmp_path: Path) -> None:
    sample, rng = HERE / "samples" / "v4_deleted.tsfile", random.Random(1)
    path, data = Path(shutil.copy(sample, tmp_path)), Path(f"{sample}.mods2").read_bytes()
    everything, refused = read(path)[0], 0
    for _ in range(MUTATIONS):
        offset = rng.randrange(len(data))
        Path(f"{path}.mods2").write_bytes(data[:offset] + rng.randbytes(1) + data[offset + 1 :] * rng.randrange(2))
        try:
            assert read(path)[0].items() <= everything.items()
        except TsFileError:
            refused += 1
    assert refused > MUTATIONS // 3


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        (b"TsFile\4", b"TsFile\5", "format 5 is not supported"),
        (b"TsFile\4", b"TsFile0", "IoTDB 0.11 and older"),
        (b"TsFile\4", b"a,b\n1,2", "not a TsFile"),
        (b"encryptLevel\x020", b"encryptLevel\x021", "encrypted files are not supported"),
    ],
)
def test_unsupported_tsfile_is_rejected_with_reason(old: bytes, new: bytes, message: str, tmp_path: Path) -> None:
    data = (HERE / "samples" / "v4_plain.tsfile").read_bytes().replace(b"UNENCRYPTED", b"AES128_CTR_")
    (tmp_path / "f").write_bytes(data.replace(old, new))
    with pytest.raises(TsFileError, match=message):
        read(tmp_path / "f")


def test_mods_file_deletion_applies_only_to_earlier_chunks(tmp_path: Path) -> None:
    path, points = tmp_path / "f.tsfile", dict.fromkeys(range(1, 8), 1.0)
    chunks = [("root.a.d", "s", points), ("root.a.d", "`x,1`", points), ("root.a.d", "s", {3: 2.0})]
    offsets = write_tsfile(path, chunks)
    Path(f"{path}.mods").write_text(f"DELETION,root.**.s,{offsets[2]},2,5\nDELETION,root.a.d.`x,1`,9999,6\n")
    assert times_of(path, False) == {"root.a.d.s": [1, 3, 6, 7], "root.a.d.`x,1`": [7]}
    Path(f"{path}.mods").write_text("DELETION,root.a.d.s,9999,2,")
    with pytest.raises(TsFileError, match=r"\.mods file: truncated"):
        read(path)


def test_version_dependent_deletion_pattern_requires_source_version(tmp_path: Path) -> None:
    path = tmp_path / "f.tsfile"
    write_tsfile(path, [("root.a.d", "s", {1: 1.0, 2: 2.0}), ("root.a.d.inner", "s", {1: 1.0, 2: 2.0})])
    Path(f"{path}.mods").write_text("DELETION,root.a.d.*,9999,0,1\n")
    assert times_of(path, True) == {"root.a.d.s": [2], "root.a.d.inner.s": [2]}
    assert times_of(path, False) == {"root.a.d.s": [2], "root.a.d.inner.s": [1, 2]}
    points, (error,) = read(path)
    assert len(points) == 1
    assert "--source-version" in error


@pytest.mark.parametrize(
    ("pattern", "path", "matches"),
    [
        ("root.**", "root.a.b", True),
        ("root.a.**", "root.a", False),
        ("root.*.b", "root.a.x.b", False),
        ("root.**.b", "root.a.x.b", True),
        ("root.a.s*", "root.a.s1", True),
        ("root.a.`s*`", "root.a.s1", False),
        ("root.*.`p.q`", 'root.a."p.q"', True),
    ],
)
def test_apache_path_pattern_matches_wildcards_and_quoted_nodes(pattern: str, path: str, matches: bool) -> None:
    assert ApachePathPattern(pattern).matches(names_of(path)) is matches


def test_tsfiles_are_ordered_by_sequence_space_version_and_compaction_count(tmp_path: Path) -> None:
    order = ["sequence/root.a/1/0/9-2-0-0", "sequence/root.a/1/0/9-2-1-0", "sequence/root.a/1/0/5-10-0-0"]
    order += ["unsequence/root.a/1/0/7-1-0-0", "unsequence/root.a/1/0/6-11-0"]
    for name in [*order, "snapshot/x/sequence/root.a/1/0/1-1-0-0", "load/1-1-0-0"]:
        write_tsfile(tmp_path / f"{name}.tsfile", [("root.a.d", "s", {1: 1.0})])
    files = find_tsfiles([str(tmp_path)])
    assert [file.path for file in files] == [tmp_path / f"{name}.tsfile" for name in order]
    assert {file.database for file in files} == {"root.a"}
    (tmp_path / "sequence/root.a/1/0/9-2-1-0.tsfile.inner-compaction.log").touch()
    with pytest.raises(TsFileError, match="compaction is unfinished"):
        find_tsfiles([str(tmp_path)])
