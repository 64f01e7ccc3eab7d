"""The readers of COPY FROM return the rows that were encoded, wherever the data is cut into pieces."""

import csv
import io
import math
import random
import struct

import pytest

from iotdb_cluster.common.postgres.copy_escapes import unescape_texts
from iotdb_cluster.common.postgres.types import TYPES_BY_NAME
from iotdb_cluster.server.postgres.errors import PostgresError
from iotdb_cluster.server.postgres.formats.copy_binary import BinaryReader
from iotdb_cluster.server.postgres.formats.copy_input import CopyReader
from iotdb_cluster.server.postgres.formats.copy_text import TextReader
from iotdb_cluster.server.postgres.parser import parse_commands

NAMES = ["a", "b"]
FORMATS = ["", "CSV", "CSV HEADER ESCAPE '\\'", "BINARY"]
Row = list[str | None]


def new_reader(options: str) -> CopyReader:
    if options == "BINARY":
        return BinaryReader(NAMES, [TYPES_BY_NAME["bytea"]] * 2)
    return TextReader(NAMES, parse_commands(f"COPY t FROM STDIN {options}")[0].options, [False] * 2, [False] * 2)


def encode(rows: list[Row], options: str, line_end: str) -> bytes:
    def text_cell(cell: str | None) -> str:
        escapes = {"\\": "\\\\", "\n": "\\n", "\r": "\\015", "\t": "\\\t", "N": "\\x4e"}
        return "\\N" if cell is None else cell.translate(str.maketrans(escapes))

    def csv_cell(cell: str | None) -> str:
        output = io.StringIO()
        escaping = {"doublequote": False, "escapechar": "\\"} if "ESCAPE" in options else {}
        csv.writer(output, quoting=csv.QUOTE_ALL, lineterminator="", **escaping).writerow([cell])
        return "" if cell is None else output.getvalue()

    def binary_cell(cell: str | None) -> bytes:
        return b"\xff" * 4 if cell is None else struct.pack("!i", len(cell.encode())) + cell.encode()

    if options == "BINARY":
        body = b"".join(b"\0\2" + b"".join(map(binary_cell, row)) for row in rows)
        return b"PGCOPY\n\xff\r\n\0" + bytes(8) + body + b"\xff\xff"
    lines = [",".join(map(csv_cell, row)) if options else "\t".join(map(text_cell, row)) for row in rows]
    return "".join(line + line_end for line in ["a,b"] * ("HEADER" in options) + lines).encode()


def read(reader: CopyReader, data: bytes, rng: random.Random) -> list[Row]:
    cuts = sorted(rng.choices(range(len(data) + 1), k=rng.randrange(6)))
    rows = []
    for number, (start, end) in enumerate(zip([0, *cuts], [*cuts, len(data)], strict=True)):
        arrays = reader.read(data[start:end], number == len(cuts)).arrays
        rows += zip(*(array.to_pylist() for array in arrays), strict=True)
    return [[cell.decode() if isinstance(cell, bytes) else cell for cell in row] for row in rows]


def random_rows(rng: random.Random, options: str) -> list[Row]:
    parts = (
        ["\0\2", "\0\0\0\0", "\0\2" + "\0" * 8, "\0\0\0\2"] if options == "BINARY" else [*'\\\n\r\t",.Nü1', "\n\\.\n"]
    )
    return [
        [None if rng.random() < 0.2 else "".join(rng.choices(parts, k=rng.randrange(5))) for _ in NAMES]
        for _ in range(rng.randrange(12))
    ]


@pytest.mark.parametrize("options", FORMATS)
def test_rows_do_not_depend_on_the_pieces(options: str) -> None:
    rng = random.Random(options)
    for _ in range(200):
        rows = random_rows(rng, options)
        assert read(new_reader(options), encode(rows, options, rng.choice(["\n", "\r\n"])), rng) == rows


@pytest.mark.parametrize("options", FORMATS)
def test_corrupt_data_has_one_outcome_and_no_internal_error(options: str) -> None:
    rng = random.Random(options)

    def outcome(data: bytes) -> list[Row] | None:
        try:
            return read(new_reader(options), data, rng)
        except PostgresError, UnicodeDecodeError:
            return None

    for _ in range(200):
        data = bytearray(encode(random_rows(rng, options), options, "\n") or b" ")
        data[rng.randrange(len(data))] = rng.choice(b'\\\n\r\t",.\0\2\xff')
        assert outcome(bytes(data)) == outcome(bytes(data))


def read_numbers(column_type: str, layout: str, numbers: list[float]) -> list[float]:
    cells = (struct.pack(f"!hi{layout}", 1, struct.calcsize(layout), number) for number in numbers)
    data = b"PGCOPY\n\xff\r\n\0" + bytes(8) + b"".join(cells) + b"\xff\xff"
    return BinaryReader(["v"], [TYPES_BY_NAME[column_type]]).read(data, True).arrays[0].to_pylist()


@pytest.mark.parametrize(
    ("column_type", "layout", "numbers"),
    [
        ("float8", "q", [0, 5, -7, 1_772_341_200_000]),
        ("float4", "i", [230, -1]),
        *(("int8", "d", numbers) for numbers in ([0.0, 21.5, -3e9], [7.3], [1 / 3, 2 / 3, 1 / 7, 22 / 7])),
        ("int8", "d", [1_772_341_200_001.0, 1_772_341_200_002.0]),
    ],
)
def test_binary_numbers_of_another_type_are_refused(column_type: str, layout: str, numbers: list[float]) -> None:
    with pytest.raises(PostgresError, match=r'column "v" is of type .* but its binary values look like'):
        read_numbers(column_type, layout, numbers)


@pytest.mark.parametrize(
    ("column_type", "layout", "numbers"),
    [
        *(("float8", "d", numbers) for numbers in ([0.0], [-0.0], [5e-324, 1.0], [float("-inf")], [1e-300])),
        *(("int8", "q", numbers) for numbers in ([0], [-1], [2**62, 1], [1_772_341_200 * 10**9], [2**63 - 1])),
    ],
)
def test_unusual_binary_numbers_of_the_right_type_are_read(column_type: str, layout: str, numbers: list[float]) -> None:
    assert read_numbers(column_type, layout, numbers) == numbers


def test_binary_hashes_and_ids_are_not_taken_for_floats() -> None:
    rng = random.Random(0)
    for _ in range(300):
        number = rng.getrandbits(64) - 2**63
        for numbers in ([number], [number] * 5, list(range(number, number + 5))):
            assert read_numbers("int8", "q", numbers) == numbers


@pytest.mark.parametrize("count", [1, 50])
def test_lone_bigint_that_happens_to_be_a_long_decimal_is_read(count: int) -> None:
    for number in struct.unpack("3q", struct.pack("3d", 73.194628305, -0.0048151623, 8_316_402_957_113.0)):
        assert read_numbers("int8", "q", [number] * count) == [number] * count


def test_binary_markers_are_not_taken_for_another_type() -> None:
    for count in 1, 50:
        assert all(
            map(math.isnan, read_numbers("float4", "i", [-1] * count) + read_numbers("float8", "q", [-1] * count))
        )
        assert read_numbers("int8", "q", [2**62, 0, -(2**62)] * count) == [2**62, 0, -(2**62)] * count
    assert read_numbers("float8", "d", [5e-324]) == [5e-324]
    assert read_numbers("int8", "q", [2**62 + 2**52]) == [2**62 + 2**52]


def test_header_of_another_width_is_refused_without_reading_its_cells() -> None:
    with pytest.raises(PostgresError, match=r"^the header has 1001 columns, but COPY expects 2$"):
        new_reader("(FORMAT csv, HEADER match)").read(b"\xff," * 1_000 + b"\n", True)


def test_imported_files_have_the_escapes_of_the_port() -> None:
    cells = {r"\303\274\xc3\xbc": "üü", r"\1": "\1", "7": "7", "": "", r"\\n\n\v\q\xg\501": "\\n\n\vqxgA"}
    data = "".join(f"{cell}\t\n" for cell in cells).encode()
    assert new_reader("").read(data, True).arrays[0].to_pylist() == unescape_texts(list(cells)) == list(cells.values())
    assert unescape_texts(["a\\", "n", r"\374"]) == ["a\\", "n", "ü"]
    assert unescape_texts([]) == []
